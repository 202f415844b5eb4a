#!/usr/bin/env bash
# Feeds one decoder, or all of them, with random bytes. `make fuzz` runs this script.
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh

CARGO=${CARGO:-cargo}
DECODERS=${DECODER:-datagram handshake frame log snapshot manifest onnx command table image}

# Counts which parts of the code an input reaches. libFuzzer chooses the next inputs with that.
export RUSTFLAGS="-Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 \
-Cllvm-args=-sanitizer-coverage-inline-8bit-counters -Cllvm-args=-sanitizer-coverage-pc-table \
-Cllvm-args=-sanitizer-coverage-trace-compares"
machine=$(rustc -vV | sed -n 's/^host: //p')
# With `--target`, build scripts are compiled without these flags.
"$CARGO" build --release --locked --package dlc-fuzz --target "$machine" --target-dir target/fuzz ||
    fail "the fuzzer could not be compiled (the reason is above)" "It needs a C++ compiler, such as g++."

for decoder in $DECODERS; do
    corpus=target/fuzz/corpus/$decoder
    mkdir -p "$corpus"
    say "fuzzing the decoder $decoder: at most ${SECONDS_EACH:=1800} s or 10 million inputs"
    DECODER=$decoder SEEDS=$corpus "target/fuzz/$machine/release/fuzz" "$corpus" \
        -runs=10000000 -max_total_time="$SECONDS_EACH" -timeout=10 -max_len=20000 -rss_limit_mb=4096 \
        -artifact_prefix="target/fuzz/found-$decoder-" -print_final_stats=1 2>"target/fuzz/$decoder.log" ||
        fail "the decoder $decoder failed: $(grep -a -E 'panicked|ERROR' "target/fuzz/$decoder.log" | tail -n 1)" \
            "The input is in target/fuzz, and everything that was printed in target/fuzz/$decoder.log."
    grep -a -E "number_of_executed_units|peak_rss" "target/fuzz/$decoder.log" >&2
done
