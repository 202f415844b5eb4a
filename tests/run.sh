#!/usr/bin/env bash
# Usage: run.sh CARGO_TEST_COMMAND...
# Runs the tests of Rust and of Python side by side, and ends with their counts. Run by `make test`.
# Unless FULL is set, it leaves out the tests in slow.txt.
set -uo pipefail
cd "$(dirname "$0")/.." || exit

rust_log=$DLC_BIN/rust-test.log
python_log=$DLC_BIN/python-test.log

# The tests keep all cores busy, so threads that spin while they wait would only take time from them.
export OMP_WAIT_POLICY=passive OPENBLAS_NUM_THREADS=1

rust_options=()
python_options=(-rfEs --numprocesses=2 --dist=worksteal)
further="\`make extended-test\` runs more"
if [ -z "${FULL:-}" ]; then
    further="\`make full-test\` also runs the slow tests"
    export SEEDS=${SEEDS:-12}
    while read -r name; do
        case $name in
        '' | '#'*) ;;
        tests/python/*) python_options+=(--deselect "$name") ;;
        *) rust_options+=(--skip "$name") ;;
        esac
    done <tests/slow.txt
fi

# Unlike a background job, all parts of a pipe end on Ctrl-C.
# shellcheck disable=SC2260
tests/python/run.sh "${python_options[@]}" >"$python_log" 2>&1 |
    "$@" "${rust_options[@]}" 2>&1 | tee "$rust_log"
status=$?
cat "$python_log"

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

# To Rust's harness, a test that skips itself has passed.
grep -ao 'SKIPPED .*' "$rust_log" | sort -u
skips=$(grep -ao 'SKIPPED [^ ]*' "$rust_log" | sort -u | wc -l)
verdict=$([ "$status" = 0 ] && echo ok || echo FAILED)
echo "$verdict: $(($(count passed) - skips)) passed, $(count 'failed|error') failed," \
    "$(($(count 'skipped|ignored') + skips)) skipped. $further"
exit "$status"
