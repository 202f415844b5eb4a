#!/usr/bin/env bash
# Installs the peers into a cached virtual environment, and runs the benchmark in a network
# namespace of its own. `make bench-peers` runs this script: see README.md.
set -euo pipefail
cd "$(dirname "$0")/../../.."
. bin/scripts/common.sh

REQUIREMENTS=tests/bench/peers/requirements.txt
VENV=$(cache_dir)/bench-peers
PATH=$PATH:/usr/sbin:/sbin

isolate=(unshare --net)
[ "$(id -u)" = 0 ] || isolate+=(--map-root-user)
"${isolate[@]}" ip link add bridge0 type bridge ||
    fail "cannot create a network namespace with a bridge (the reason is above)" \
        "Install util-linux and iproute2. Run as root if user namespaces are disabled."

if ! cmp --silent "$REQUIREMENTS" "$VENV/installed"; then
    "$PYTHON" -c 'import sys; sys.exit(sys.version_info < (3, 11))' ||
        fail "the peers need Python 3.11 or newer" "Set PYTHON=/path/to/python3."
    say "bench-peers: installing Ray, Daft and ONNX Runtime into $VENV"
    "$PYTHON" -m venv --clear "$VENV"
    "$VENV/bin/pip" install --quiet --requirement "$REQUIREMENTS" ||
        fail "the peers could not be installed (the reason is above)"
    cp "$REQUIREMENTS" "$VENV/installed"
fi

tests/bench/resnet18.sh
exec "${isolate[@]}" "$VENV/bin/python" -B -u tests/bench/peers/main.py "$@"
