#!/usr/bin/env bash
# Checks format, clippy and dependencies. `make lint` runs this script.
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh

CARGO=${CARGO:-cargo}

"$CARGO" fmt --all --check || fail "some files are not formatted" "Run: cargo fmt --all"
# The release profile, because `make build` has compiled libtorch's C++ wrapper for it.
"$CARGO" clippy --release --locked --workspace --all-targets -- -D warnings

command -v npx >/dev/null || fail "npx is missing, so the browser code cannot be checked" \
    "Install Node.js and npm."
npx --yes @biomejs/biome@2.6.11 ci --error-on-warnings

if ! "$CARGO" deny --version >/dev/null 2>&1; then
    say "cargo-deny is missing: installing it (takes some minutes, once)"
    "$CARGO" install --locked cargo-deny ||
        fail "cargo-deny could not be installed (the reason is above)" \
            "Install it yourself: cargo install --locked cargo-deny"
fi
"$CARGO" deny --all-features check licenses bans sources

# The advisories are in a git repository that may be unreachable. That is not an
# error of this project, but it must not look like a successful check either.
report=$(mktemp)
trap 'rm -f "$report"' EXIT
if "$CARGO" deny --all-features check advisories >"$report" 2>&1; then
    say "advisories ok"
elif grep -q "failed to fetch advisory database" "$report"; then
    say "warning: security advisories were NOT checked: the advisory database could not be downloaded."
    say "         Run \`make lint\` again with access to the internet."
else
    cat "$report" >&2
    exit 1
fi
