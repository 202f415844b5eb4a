#!/usr/bin/env bash
# Fuzzes the decoder named by $DECODER, or all decoders, with libFuzzer. Run by
# `make test SUITE=fuzz`.
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh

CARGO=${CARGO:-cargo}
DECODERS=${DECODER:-datagram handshake frame log snapshot manifest onnx command segment image exif labels tar list compressed parquet pickle}
SECONDS_EACH=${SECONDS_EACH:-600}

# SanitizerCoverage instrumentation, which guides libFuzzer's mutations.
export RUSTFLAGS="-Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 \
-Cllvm-args=-sanitizer-coverage-inline-8bit-counters -Cllvm-args=-sanitizer-coverage-pc-table \
-Cllvm-args=-sanitizer-coverage-trace-compares"
host=$(rustc -vV | sed -n 's/^host: //p')
# An explicit `--target` keeps RUSTFLAGS away from build scripts.
"$CARGO" build --release --locked --package dlc-fuzz --target "$host" --target-dir target/fuzz ||
    fail "cannot compile the fuzzer (see above)" "It requires a C++ compiler, such as g++."

# Runs the fuzzer on $decoder. It limits the CPU time itself, so the timeout only catches a
# deadlock.
fuzz() {
    DECODER=$decoder "target/fuzz/$host/release/fuzz" -timeout=600 -rss_limit_mb=2560 \
        -artifact_prefix="target/fuzz/found-$decoder-" "$@" 2>>"$log" ||
        fail "the $decoder decoder failed: $(grep -a -E 'panicked|^ERROR|out-of-memory|timeout' "$log" | tail -n 1)" \
            "$log names the failing input, and has the full output."
}

for decoder in $DECODERS; do
    corpus=target/fuzz/corpus/$decoder
    bombs=target/fuzz/bombs/$decoder
    log=target/fuzz/$decoder.log
    mkdir -p "$corpus" "$bombs"
    : >"$log"
    say "fuzzing the $decoder decoder for $SECONDS_EACH s"
    # The bombs run once at their full size. As seeds they are truncated, because inputs of many
    # megabytes would leave time for few mutations.
    SEEDS=$corpus BOMBS=$bombs fuzz "$bombs" -runs=0 -max_len=$((64 << 20))
    length=20000
    [ -z "$(ls "$bombs")" ] || length=300000
    fuzz "$corpus" "$bombs" -max_total_time="$SECONDS_EACH" -max_len=$length \
        -entropic_scale_per_exec_time=1 -print_final_stats=1
    grep -a -E "number_of_executed_units|peak_rss" "$log" >&2
done
