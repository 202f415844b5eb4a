#!/usr/bin/env bash
# Runs a Python script that needs the exporter's packages: torch, transformers and timm.
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh

# If no Python has these packages, have dlc create the exporter's environment.
if [ -z "${DLC_PYTHON:-}" ]; then
    DLC_PYTHON=python3
    if ! python3 -c 'import onnxscript, open_clip, peft, scipy, timm, transformers' 2>/dev/null; then
        # No shipped graph fits this fake checkpoint, so dlc must install timm to reject it.
        checkpoint=$(cached no-checkpoint)
        mkdir -p "$checkpoint"
        echo '{"architecture": "none"}' >"$checkpoint/config.json"
        touch "$checkpoint/model.safetensors"
        say "preparing the exporter's Python, which takes minutes the first time"
        answer=$("$DLC_BIN/dlc" --node private models show "$checkpoint" 2>&1 || true)
        [[ $answer == *"does not know the architecture"* ]] || fail "$answer"
        # Environments with earlier requirements stay in the cache.
        exports=$(cached export)
        for environment in "$exports"/environments/*/environment; do
            [ "${newest:-}" -nt "$environment" ] || newest=$environment
        done
        DLC_PYTHON=$newest/bin/python
    fi
fi
export DLC_PYTHON
exec "$DLC_PYTHON" -B "$@"
