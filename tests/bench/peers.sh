#!/usr/bin/env bash
# Installs ONNX Runtime and OpenVINO for `make bench-models` and `make bench-jobs` into the user's
# cache, and prints the path of their Python. Prints nothing where pip cannot install them.
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh

VERSIONS="onnxruntime==1.32.0 openvino==2026.4.1 numpy pillow"
VENV=$(cache_dir)/peers
DONE=$VENV/installed

if [ "$(cat "$DONE" 2>/dev/null)" != "$VERSIONS" ]; then
    need_python
    say "peers: installing $VERSIONS into $VENV"
    rm -rf "$VENV"
    # shellcheck disable=SC2086  # one word per requirement
    if ! { "$PYTHON" -m venv "$VENV" && "$VENV/bin/pip" install --quiet $VERSIONS; } >&2; then
        say "peers: pip cannot install them (see above): the comparison runs without them"
        exit 0
    fi
    echo "$VERSIONS" >"$DONE"
fi
echo "$VENV/bin/python"
