#!/usr/bin/env bash
# Fuzzes the decoder named by $DECODER, or all decoders, with libFuzzer. Run by `make fuzz`.
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh

CARGO=${CARGO:-cargo}
DECODERS=${DECODER:-datagram handshake frame log snapshot manifest onnx command segment image tar list parquet}
SECONDS_EACH=${SECONDS_EACH:-1800}

# SanitizerCoverage instrumentation, which guides libFuzzer's mutations.
export RUSTFLAGS="-Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 \
-Cllvm-args=-sanitizer-coverage-inline-8bit-counters -Cllvm-args=-sanitizer-coverage-pc-table \
-Cllvm-args=-sanitizer-coverage-trace-compares"
host=$(rustc -vV | sed -n 's/^host: //p')
# An explicit `--target` keeps RUSTFLAGS away from build scripts.
"$CARGO" build --release --locked --package dlc-fuzz --target "$host" --target-dir target/fuzz ||
    fail "cannot compile the fuzzer (see above)" "It requires a C++ compiler, such as g++."

for decoder in $DECODERS; do
    corpus=target/fuzz/corpus/$decoder
    log=target/fuzz/$decoder.log
    mkdir -p "$corpus"
    say "fuzzing the $decoder decoder for at most $SECONDS_EACH s or 10 million inputs"
    DECODER=$decoder SEEDS=$corpus "target/fuzz/$host/release/fuzz" "$corpus" \
        -runs=10000000 -max_total_time="$SECONDS_EACH" -timeout=10 -max_len=20000 \
        -rss_limit_mb=4096 -artifact_prefix="target/fuzz/found-$decoder-" -print_final_stats=1 \
        2>"$log" ||
        fail "the $decoder decoder failed: $(grep -a -E 'panicked|ERROR' "$log" | tail -n 1)" \
            "The failing input is in target/fuzz, and the full output in $log."
    grep -a -E "number_of_executed_units|peak_rss" "$log" >&2
done
