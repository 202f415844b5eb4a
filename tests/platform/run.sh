#!/usr/bin/env bash
# Usage: run.sh [PART...]
#
# Runs `make test SUITE=platforms`: installs the real Slurm, Podman, Compose, Kubernetes, MinIO and
# Prometheus, and tests the archive and the image against them. The part `nfs` boots separate
# machines under QEMU instead. Each PART is a file test_PART.py.
#
# It needs root on a Debian machine that you can throw away, with micromamba and cgroups version 1.
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh

DEBIAN_PACKAGES=(aardvark-dns catatonit conmon containerd containernetworking-plugins crun
    debootstrap iproute2 iptables munge netavark openssl podman prometheus runc slurm-client
    slurmctld slurmd)
CONDA_PACKAGES=(coredns docker-compose etcd kubernetes-client kubernetes-node kubernetes-server
    minio-server)
# The part `nfs` needs only these packages, and qemu-utils.
MACHINE_PACKAGES=(debian-archive-keyring e2fsprogs iproute2 mmdebstrap qemu-system-x86)
PYTHON_PACKAGES=(boto3 onnx pillow pyarrow pytest schemathesis)

apt_install() {
    if ! dpkg --status "$@" >/dev/null 2>&1; then
        apt-get update --quiet
        DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends "$@"
    fi
}

install_programs() {
    if [[ " ${parts[*]} " = *" nfs "* ]]; then
        apt_install "${MACHINE_PACKAGES[@]}"
        # In one call, a newer version from the backports would conflict with the emulator.
        apt_install qemu-utils
    fi
    if [ "${parts[*]}" != nfs ]; then
        apt_install "${DEBIAN_PACKAGES[@]}"
        conda_install "$tools/conda" "${CONDA_PACKAGES[@]}"
    fi
    [ -e "$tools/python/bin/pip" ] || "$PYTHON" -m venv "$tools/python"
    "$tools/python/bin/pip" install --quiet "${PYTHON_PACKAGES[@]}"
    PATH=$tools/python/bin:$PATH:$tools/conda/bin
}

# Builds the image on a base from debootstrap, because the machine may reach no image registry.
build_image() {
    export CONTAINERS_STORAGE_CONF=$WORK/storage.conf CONTAINERS_CONF=$WORK/containers.conf
    cat >"$CONTAINERS_STORAGE_CONF" <<END
storage = { driver = "overlay", graphroot = "$WORK/images", runroot = "$WORK/run" }
END
    # Root may lack CAP_SYS_RESOURCE, and the sandbox has no systemd.
    cat >"$CONTAINERS_CONF" <<END
containers = { default_ulimits = [] }
engine = { cgroup_manager = "cgroupfs", events_logger = "file" }
network = { network_backend = "netavark", network_config_dir = "$WORK/networks" }
END
    if [ ! -e "$tools/base.tar" ]; then
        # shellcheck disable=SC2016  # a field of apt's
        mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
        debootstrap --variant=minbase bookworm "$WORK/base" "$mirror" >/dev/null
        tar --create --directory "$WORK/base" --exclude '*.deb' --file "$WORK/base.tar" .
        mv "$WORK/base.tar" "$tools"
    fi
    podman import --quiet "$tools/base.tar" localhost/base:latest
    BUILDAH_ISOLATION=chroot BUILDAH_LAYERS=false ENGINE=podman BASE=localhost/base:latest \
        bin/scripts/image.sh
}

[ "$(id -u)" = 0 ] || fail "the platform tests need root" "Run them in a virtual machine."
parts=("$@")
[ $# != 0 ] || parts=(http slurm compose kubernetes nfs)
PATH=$PATH:/usr/sbin:/sbin
tools=$(cached platform)
mkdir -p "$tools"
install_programs

# Slurm's user must be able to enter the working directory.
make_work_dir "${TMPDIR:-/tmp}/dlc-platform"
tar --extract --file target/dist/dlc-*-linux-*.tar.gz --directory "$WORK"
if [[ " ${parts[*]} " =~ \ (compose|kubernetes)\  ]]; then
    build_image
fi
if [[ " ${parts[*]} " = *" nfs "* ]]; then
    # This downloads packages, which the sandbox cannot.
    tests/platform/machine_image.sh "$tools/machine.tar" target/dist/dlc-*-linux-*.tar.gz "$WORK/nfs"
fi
failed=()
for part in "${parts[@]}"; do
    mkdir -p "$WORK/$part"
    DLC_ARCHIVE=$WORK/dlc DLC_WORK=$WORK/$part PYTHONDONTWRITEBYTECODE=1 tests/platform/sandbox.sh \
        pytest -p no:cacheprovider -o filterwarnings= --verbose --exitfirst --tb=short --durations=0 \
        "tests/platform/test_$part.py" || failed+=("$part")
done
[ ${#failed[@]} = 0 ] || fail "these parts have failed: ${failed[*]}"
