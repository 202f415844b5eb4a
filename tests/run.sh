#!/usr/bin/env bash
# Usage: run.sh CARGO_TEST_COMMAND...
# Runs the tests of Rust and of Python side by side, and ends with their counts. Run by `make test`.
set -uo pipefail
cd "$(dirname "$0")/.." || exit

rust_log=$DLC_BIN/rust-test.log
python_log=$DLC_BIN/python-test.log

# Unlike a background job, all parts of a pipe end on Ctrl-C.
# shellcheck disable=SC2260
tests/python/run.sh -rfEs --numprocesses=2 --dist=worksteal >"$python_log" 2>&1 |
    "$@" 2>&1 | tee "$rust_log"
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
    "$(($(count 'skipped|ignored') + skips)) skipped, $(count filtered) left to \`make extended-test\`"
exit "$status"
