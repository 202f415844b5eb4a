#!/usr/bin/env bash
# Creates a cached virtual environment with ONNX Runtime and OpenVINO, the baselines of
# `make bench-models` and `make bench-jobs`. Prints the path of its Python interpreter, or nothing
# if the installation fails.
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh

REQUIREMENTS="onnxruntime==1.32.0 openvino==2026.4.1 numpy pillow"
VENV=$(cache_dir)/runtimes
STAMP=$VENV/installed

if [ "$(cat "$STAMP" 2>/dev/null)" != "$REQUIREMENTS" ]; then
    need_python
    say "runtimes: installing $REQUIREMENTS into $VENV"
    rm -rf "$VENV"
    # shellcheck disable=SC2086  # split into requirements
    if ! { "$PYTHON" -m venv "$VENV" && "$VENV/bin/pip" install --quiet $REQUIREMENTS; } >&2; then
        say "runtimes: the installation failed (see above), so the Python baselines are skipped"
        exit 0
    fi
    echo "$REQUIREMENTS" >"$STAMP"
fi
echo "$VENV/bin/python"
