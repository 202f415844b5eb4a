#!/usr/bin/env bash
# Fetches the native libraries (the CPU builds of libtorch and ONNX Runtime, and libjpeg-turbo), and
# writes their paths to .cargo/config.toml. Run by `make libtorch`.
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh

CARGO_CONFIG=.cargo/config.toml
CONFIG_HEADER="# Written by \`make libtorch\`; not in git."

# write_cargo_config LINE...: writes these lines as the `[env]` table. A user's own file is only checked.
write_cargo_config() {
    mkdir -p .cargo
    if [ -f $CARGO_CONFIG ] && ! grep -qF "$CONFIG_HEADER" $CARGO_CONFIG; then
        for line; do
            grep -qF "${line%% *}" $CARGO_CONFIG ||
                fail "$CARGO_CONFIG was not written by this script and does not set ${line%% *}" \
                    "Add this line to its [env] table: $line"
        done
        return
    fi
    # Replace the file atomically, because Cargo may be reading it.
    make_work_dir .cargo/config
    printf '%s\n' "$CONFIG_HEADER" "[build]" 'rustc-workspace-wrapper = "bin/scripts/rustc.sh"' \
        "[env]" "$@" >"$WORK/config.toml"
    cmp -s "$WORK/config.toml" $CARGO_CONFIG || mv -f "$WORK/config.toml" $CARGO_CONFIG
}

lines=()
for variable in ONNXRUNTIME LIBJPEG LIBTORCH; do
    directory=$(fetch "${variable,,}")
    # Cargo sees the user's own installation in the environment.
    [ -n "${!variable:-}" ] || lines+=("$variable = \"$directory\"")
done
[ ${#lines[@]} -eq 0 ] || write_cargo_config "${lines[@]}"
