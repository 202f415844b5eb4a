#!/usr/bin/env bash
# Usage: fetch.sh NAME...
#
# Installs the datasets that `dlc.fetch` downloads in data/. Run by `make data`. The names are:
#
#   mnist             the four IDX files of MNIST, verified against SHA256SUMS
#   flowers           TensorFlow's flowers dataset, with one directory per class; copied from
#                     $FLOWERS if that is set
#   flowers-optional  the same, but optional: the demo and the tests can use synthetic flowers
#   photographs       optional: four public-domain images from scikit-image, for the tests
#   axe               optional: axe-core, for the accessibility tests of the web pages
#   samples           lenet*.png, resnet*.jpg and labels.csv for `upload_data`, generated from MNIST
#                     and the flowers
#
# A failed optional download is not an error. Downloads are cached per user, and shared between
# clones. Everything is written under a temporary name and then renamed, so an interrupted run
# leaves no partial files. Files that the user added to data/ are never deleted. Prints nothing if
# everything is up to date.
set -euo pipefail
cd "$(dirname "$0")"
. ../bin/scripts/common.sh

FLOWERS_CLASSES="daisy dandelion roses sunflowers tulips"
# Lists the files that `replace_directory` installed, to tell them apart from the user's.
MANIFEST=.installed

list_files() {
    (cd "$1" && find . ! -type d ! -name $MANIFEST | LC_ALL=C sort)
}

# is_replaceable DIRECTORY: succeeds if it is missing, or has only files that this script installed.
is_replaceable() {
    [ -e "$1" ] || return 0
    [ -z "$(list_files "$1" | LC_ALL=C comm -23 - <(cat "$1/$MANIFEST" 2>/dev/null))" ]
}

# replace_directory NEW TARGET: the caller must have checked `is_replaceable TARGET`.
replace_directory() {
    list_files "$1" >"$1/$MANIFEST"
    if [ -e "$2" ]; then
        make_work_dir "$2"
        mv "$2" "$WORK/old"
    fi
    mv -T "$1" "$2"
}

fetch_mnist() {
    sha256sum --quiet --strict --check SHA256SUMS >/dev/null 2>&1 || fetch_into mnist mnist ||
        fail "cannot download MNIST (the reason is above)" \
            "You can copy the four uncompressed files listed in data/SHA256SUMS into data/mnist/."
}

# has_flowers DIRECTORY: succeeds if it contains at least one image of each class.
has_flowers() {
    local class
    for class in $FLOWERS_CLASSES; do
        [ -n "$(find "$1/$class" -maxdepth 1 -name '*.jpg' -print -quit 2>/dev/null)" ] || return 1
    done
}

# Copies $FLOWERS to data/flowers, unless they are already identical.
copy_flowers() {
    local class
    local is_same=true
    has_flowers "$FLOWERS" ||
        fail "FLOWERS=$FLOWERS has no *.jpg files for at least one class" \
            "Set FLOWERS to a directory with these subdirectories: $FLOWERS_CLASSES"
    for class in $FLOWERS_CLASSES; do
        diff -rq "$FLOWERS/$class" "flowers/$class" >/dev/null 2>&1 || is_same=false
    done
    if $is_same; then
        return
    fi
    is_replaceable flowers ||
        fail "data/flowers contains files that \`make data\` did not install" \
            "Move it elsewhere, or unset FLOWERS."
    make_work_dir flowers
    for class in $FLOWERS_CLASSES; do
        cp -r "$FLOWERS/$class" "$WORK"
    done
    # The licence and attribution files.
    cp "$FLOWERS"/*.txt "$WORK" 2>/dev/null || true
    chmod -R u+w "$WORK"
    install_flowers "$WORK"
}

install_flowers() {
    replace_directory "$1" flowers
    say "flowers: $(find flowers -name '*.jpg' | wc -l) images in data/flowers"
}

# Runs at most once per invocation, and succeeds even if the download fails.
fetch_flowers() {
    local cached
    [ -z "${tried_flowers:-}" ] || return 0
    tried_flowers=1
    if [ -n "$FLOWERS" ]; then
        copy_flowers
    elif has_flowers flowers; then
        return
    elif ! is_replaceable flowers; then
        say "flowers: data/flowers is incomplete, but contains files that you added." \
            "Move it elsewhere to download the dataset"
    elif cached=$(fetch flowers); then
        make_work_dir flowers
        tar -xzf "$cached/flower_photos.tgz" -C "$WORK" --strip-components=1
        install_flowers "$WORK"
    else
        say "flowers: the download failed, so synthetic images are used instead"
    fi
}

# Generates the samples unless they are newer than the flowers and their generator. Once they exist, a
# failed download of the flowers is not retried here, so that `make run-node` starts quickly.
write_samples() {
    [ -z "$FLOWERS" ] || copy_flowers
    if [ samples/labels.csv -nt flowers ] && [ samples/labels.csv -nt ../tests/support/write_samples.rs ]; then
        return
    fi
    if ! is_replaceable samples; then
        say "samples: data/samples is out of date, but contains files that you added." \
            "Move them elsewhere to regenerate the samples"
        return
    fi
    fetch_mnist
    fetch_flowers
    say "samples: writing data/samples"
    make_work_dir samples
    # Close the lock's descriptor, or a compiler cache daemon could inherit it and never release it.
    (cd .. && ${CARGO:-cargo} run --quiet --release --locked --bin write-samples -- "$WORK") 9>&-
    replace_directory "$WORK" samples
}

FLOWERS=${FLOWERS:+$(cd "$OLDPWD" && realpath -m "$FLOWERS")}
lock=$(cached data.lock)
take_lock "$lock"
for dataset in "${@:-}"; do
    case $dataset in
        mnist) fetch_mnist ;;
        flowers)
            fetch_flowers
            has_flowers flowers ||
                fail "cannot download the flowers dataset" \
                    "Try again to resume the download, or set FLOWERS to a directory with these" \
                    "subdirectories: $FLOWERS_CLASSES"
            ;;
        flowers-optional) fetch_flowers ;;
        photographs | axe)
            PIP_RETRIES=0 fetch_into "$dataset" "$dataset" || say "the tests run without $dataset"
            ;;
        samples) write_samples ;;
        *)
            fail "unknown dataset '$dataset'" \
                "usage: data/fetch.sh mnist|flowers|flowers-optional|photographs|axe|samples..."
            ;;
    esac
done
