#!/usr/bin/env bash
# Installs the peers into a cached virtual environment, and runs the benchmark in a network
# namespace of its own. `make bench SUITE=peers` runs this script: see README.md.
set -euo pipefail
cd "$(dirname "$0")/../../.."
. bin/scripts/common.sh

PATH=$PATH:/usr/sbin:/sbin

isolate=(unshare --net)
[ "$(id -u)" = 0 ] || isolate+=(--map-root-user)
"${isolate[@]}" ip link add bridge0 type bridge ||
    fail "cannot create a network namespace with a bridge (the reason is above)" \
        "Install util-linux and iproute2. Run as root if user namespaces are disabled."

# The torch on PyPI needs 3.4 GB of CUDA libraries, so the environment borrows that of conda-forge.
torch=$(cached bench-torch)
conda_install "$torch" python=3.11 pytorch-cpu=2.12.1 'torchvision=0.27.1=cpu*'
venv=$(PYTHON=$torch/bin/python python_environment bench-peers tests/bench/peers/requirements.txt)
echo "$torch/lib/python3.11/site-packages" >"$venv/lib/python3.11/site-packages/torch.pth"
install_wheel "$venv"
need_java
tests/bench/resnet18.sh
export PYTHONPATH=$PWD/tests/bench/peers/programs:$PWD/tests/python
exec "${isolate[@]}" "$venv/bin/python" -B -u tests/bench/peers/main.py "$@"
