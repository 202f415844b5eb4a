#!/usr/bin/env bash
# Usage: train-resnet50.sh BIN
#
# Trains the flowers head of ResNet-50 with `dlc train` on a temporary single-node cluster, and
# writes it to models/resnet50.toml. BIN is the directory of the executables. resnet50.md describes
# the train/test split. Run by `make train-resnet50`.
set -euo pipefail
BIN=$(realpath "$1")
cd "$(dirname "$0")"
. ../bin/scripts/common.sh

[ -f imagenet.safetensors ] || fail "models/imagenet.safetensors is missing" \
    "Try again with access to the Hugging Face hub."

work=$(mktemp -d)

clean_up() {
    # shellcheck disable=SC2046  # split into process IDs
    kill $(jobs -p) 2>/dev/null || true
    wait
    rm -rf "$work"
}
trap clean_up EXIT

for file in "$PWD"/../data/flowers/*/*.jpg; do
    name=${file##*/}
    class=${file%/*}
    class=${class##*/}
    case ${name%%_*} in
        *[05]) split="test" ;;
        *) split=train ;;
    esac
    mkdir -p "$work/flowers/$split/$class"
    ln -s "$file" "$work/flowers/$split/$class/"
done

# start PROGRAM ARGUMENT...: starts PROGRAM in the background, and sets `address` once it listens.
start() {
    mkfifo "$work/$1.out"
    "$BIN/$1" "${@:2}" --listen 127.0.0.1:0 --cluster-key "$work/cluster.key" \
        </dev/null >"$work/$1.out" 2>"$work/$1.log" &
    read -r _ address <"$work/$1.out" || fail "$1 did not start: $(tail -n 1 "$work/$1.log")"
}

start introducer
start node --introducer "$address" --name trainer --data-dir "$work/node" --models . --http off
# Isolate the run from the user's embedding cache and saved probes.
export XDG_CACHE_HOME=$work/cache
export XDG_DATA_HOME=$work/data
dlc=("$BIN/dlc" --node "$address" --cluster-key "$work/cluster.key")
"${dlc[@]}" join >/dev/null
(cd "$work" && "${dlc[@]}" train flowers flowers --model imagenet)

{
    echo "# ResNet-50 with a linear head for five kinds of flowers. See resnet50.md."
    echo "# Written by \`make train-resnet50\`."
    sed 's/^name = "flowers"$/name = "resnet50"/' "$work/data/dlc/models/flowers.toml"
} >"$work/resnet50.toml"
mv "$work/resnet50.toml" .
say "wrote the head to models/resnet50.toml"
