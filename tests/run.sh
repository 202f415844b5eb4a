#!/usr/bin/env bash
# Usage: run.sh TIER CARGO_TEST_COMMAND...
# Runs the tests of Rust and of Python side by side, and ends with their counts. Run by `make test`.
# TIER is fast, ci or nightly. Only slow.txt says which tier a test belongs to.
set -uo pipefail
cd "$(dirname "$0")/.." || exit

tier=$1
shift
rust_log=$DLC_BIN/rust-test.log
python_log=$DLC_BIN/python-test.log

# The tests keep all cores busy, so threads that spin while they wait would only take time from them.
export OMP_WAIT_POLICY=passive OPENBLAS_NUM_THREADS=1

# entries TIER: prints the entries of that tier in slow.txt.
entries() {
    awk -v wanted="[$1]" '/^\[/ { tier = $0; next } tier == wanted && /^[^#]/' tests/slow.txt
}

rust_options=()
python_options=(-rfEs --numprocesses=2 --dist=worksteal)

# leave_out TIER: adds the options that leave out the tests of that tier.
leave_out() {
    while read -r entry; do
        case $entry in
        tests/python/*) python_options+=(--deselect "$entry") ;;
        *) rust_options+=(--skip "$entry") ;;
        esac
    done < <(entries "$1")
}

# choose_only TIER: adds the arguments that select only the tests of that tier.
choose_only() {
    while read -r entry; do
        case $entry in
        tests/python/*) python_options+=("$entry") ;;
        *) rust_options+=("$entry") ;;
        esac
    done < <(entries "$1")
}

case $tier in
fast)
    leave_out ci
    leave_out nightly
    export SEEDS=${SEEDS:-12}
    ;;
ci) leave_out nightly ;;
nightly)
    choose_only nightly
    LIBCUDA=$(tests/support/libcuda.sh)
    export LIBCUDA
    ;;
*)
    echo "error: there is no tier \"$tier\": use TIER=fast, TIER=ci or TIER=nightly" >&2
    exit 2
    ;;
esac

# check_entries TIER NAMES: fails if an entry of that tier matches no line of NAMES. Without this
# check, a renamed slow test would silently join the fast tests.
check_entries() {
    local status=0
    while read -r entry; do
        grep -qF -e "$entry" <<<"$2" && continue
        echo "error: \"$entry\" in tests/slow.txt matches no test: correct or remove it" >&2
        status=1
    done < <(entries "$1")
    return "$status"
}

# Unlike a background job, all parts of a pipe end on Ctrl-C.
# shellcheck disable=SC2260
tests/python/run.sh "${python_options[@]}" >"$python_log" 2>&1 |
    "$@" "${rust_options[@]}" 2>&1 | tee "$rust_log"
status=$?
cat "$python_log"

if [ "$status" = 0 ]; then
    names=$("$@" --list 2>/dev/null && target/python/bin/python -B -m pytest --collect-only --quiet)
    check_entries ci "$names" || status=1
    check_entries nightly "$names" || status=1
fi

# Prints the last summary of each executable. Earlier ones are from tests that run themselves again.
rust_summaries() {
    awk '/^ *Running / { print last; last = "" } /^test result:/ { last = $0 } END { print last }' \
        "$rust_log"
}

# count WORDS: adds up the numbers before WORDS in the summaries of both harnesses.
count() {
    { rust_summaries; tail -n 1 "$python_log"; } |
        grep -Eo "[0-9]+ ($1)" | awk '{ sum += $1 } END { print sum + 0 }'
}

# The end of the output says why each Rust test has failed.
[ "$status" = 0 ] || grep -a -A 3 "^thread '.*::.* panicked at" "$rust_log" | cut -c 1-500

# To Rust's harness, a test that skips itself has passed.
grep -ao 'SKIPPED .*' "$rust_log" | sort -u
skips=$(grep -ao 'SKIPPED [^ ]*' "$rust_log" | sort -u | wc -l)
verdict=$([ "$status" = 0 ] && echo ok || echo FAILED)
echo "$verdict: $(($(count passed) - skips)) passed, $(count 'failed|error') failed," \
    "$(($(count 'skipped|ignored') + skips)) skipped, in the tier $tier"
exit "$status"
