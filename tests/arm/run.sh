#!/usr/bin/env bash
# Runs `make test SUITE=arm`: boots Debian's Arm kernel under QEMU, runs `init` with the programs of
# the Arm wheel, and compares its labels with those of this machine.
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh

PACKAGES=(cpio debian-installer-12-netboot-arm64 libc6-arm64-cross libstdc++6-arm64-cross qemu-system-arm)
INSTALLER=/usr/lib/debian-installer/images/12/arm64/text/debian-installer/arm64
dpkg --status "${PACKAGES[@]}" >/dev/null 2>&1 ||
    fail "some packages are missing" "Run: apt-get install ${PACKAGES[*]}"

make_work_dir target/arm
root=$WORK/root
mkdir -p "$root"/{dev,lib,proc,sys,tmp}
"$PYTHON" -m zipfile --extract target/dist/dlc_cluster-*_aarch64.whl "$WORK/wheel"
mv "$WORK/wheel/dlc/_bundle" "$root/dlc"
chmod +x "$root"/dlc/bin/*
# The guest has neither Python nor a network, so it cannot fetch libtorch itself.
cp "$(DLC_ARCH=aarch64 LIBTORCH='' fetch libtorch)"/lib/* "$root/dlc/lib"
cp -L /usr/aarch64-linux-gnu/lib/*.so.? "$root/lib"
zcat "$INSTALLER/initrd.gz" | (cd "$root" && cpio --quiet --extract --make-directories bin/busybox)
cp tests/arm/init "$root"
venv=$(python_environment python-tests tests/python/requirements.txt)
"$venv/bin/python" -B tests/arm/inputs.py "$root/inputs"
(cd "$root" && find . | cpio --quiet --create --format newc) >"$WORK/initrd"

timeout 1800 qemu-system-aarch64 -M virt -cpu neoverse-n1 -smp 2 -m 6G -nographic -nic none -no-reboot \
    -kernel "$INSTALLER/linux" -initrd "$WORK/initrd" -append "quiet panic=-1" </dev/null |
    tr -d '\r' | tee "$WORK/console" | grep --line-buffered -v '^row '
grep -q '^row digits' "$WORK/console" || fail "the guest has not finished its jobs (see above)"

for model in lenet "$root/inputs/model/digits.onnx"; do
    name=$(basename "$model" .onnx)
    "$DLC_BIN/dlc" --node private infer "$model" "$root/inputs/images" --out - 2>/dev/null |
        cut -d, -f1,2 | sort >"$WORK/expected"
    sed -n "s/^row $name //p" "$WORK/console" | cut -d, -f1,2 | sort | diff "$WORK/expected" - ||
        fail "the labels of $name differ"
    say "$name: all $(($(wc -l <"$WORK/expected") - 1)) labels are those of $(uname -m)"
done
