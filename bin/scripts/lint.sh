#!/usr/bin/env bash
# Runs all static checks, as `make lint` does. With the argument `code`, as in .ci/run, it runs only
# the formatters, the linters and the type checker of Rust, Python and the shell.
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh

CARGO=${CARGO:-cargo}
BIOME=@biomejs/biome@2.6.11
# The release profile reuses libtorch's C++ wrapper from `make build`.
flags=(--release --locked --workspace --features dlc-torch/libtorch)

check_rust() {
    "$CARGO" fmt --all --check || fail "some files are not formatted" "Run: cargo fmt --all"
    # With failpoints, because the simulator requires them. Clippy writes no executables.
    "$CARGO" clippy "${flags[@]}" --all-targets --all-features -- -D warnings
    # `--all-targets` leaves this suite out, as plain `cargo test` does.
    "$CARGO" clippy "${flags[@]}" --test cluster --all-features -- -D warnings
}

check_rust_documentation() {
    RUSTDOCFLAGS="-D warnings" "$CARGO" doc "${flags[@]}" --no-deps --document-private-items
}

# Untrusted JSON must go through src/base/types/encoding/json.rs. Clippy cannot check that, because
# it has one list of disallowed methods for all crates.
check_json_readers() {
    # These read what dlc or the administrator has written, or into a type of a small size.
    local exempt=(
        bin/torch_runner.rs '*tests*'
        src/base/{types/encoding/json,sandbox/lib}.rs
        src/data/{image/isolated,datasets/shards/text_list/json}.rs
        src/inference/import/export/{cache,confinement,shipped}.rs src/inference/runners
        src/cluster/{daemon/disk/data_directory,node/stored_refusal}.rs
        src/clients/cli/launch/slurm/meeting.rs
        # This parses only in a sandbox, which limits its memory.
        src/inference/tokenizer
    )
    ! git grep -nE 'serde_json::(from_(slice|str|reader)|Deserializer)' -- \
        'bin/*.rs' 'src/*.rs' "${exempt[@]/#/:!}" ||
        fail "these lines parse JSON without a bound on memory" "Use dlc_types::encoding::json."
}

check_browser_code() {
    command -v npx >/dev/null || fail "npx is missing, so the browser code cannot be checked" \
        "Install Node.js and npm."
    # The README puts dlc's own program `node` on the PATH, where it would hide Node.js.
    PATH=$(dirname "$(command -v npx)"):$PATH npx --yes "$BIOME" ci --error-on-warnings
}

# check_types MYPY: checks each directory alone, because several have a module of the same name.
check_types() {
    local typed directory
    typed=$(git ls-files --cached --others --exclude-standard '*.py' | grep -vxFf bin/scripts/untyped.txt)
    for directory in $(xargs dirname <<<"$typed" | sort -u); do
        grep -x "$directory/[^/]*" <<<"$typed" | xargs "$1" --no-error-summary
    done
}

check_scripts() {
    local tools
    tools=$(python_environment lint bin/scripts/lint-requirements.txt)
    "$tools/bin/ruff" format --check --no-cache
    "$tools/bin/ruff" check --no-cache
    check_types "$tools/bin/mypy"
    git ls-files '*.sh' .ci/run bin/deploy/{install,start,uninstall} |
        xargs "$tools/bin/shellcheck" --external-sources --source-path=SCRIPTDIR
}

check_workflows() {
    local prefix
    prefix=$(cached actionlint)
    conda_install "$prefix" actionlint
    "$prefix/bin/actionlint"
}

check_report() {
    "$PYTHON" -B -m doctest tests/bench/report/placeholders.py
    "$PYTHON" -B tests/bench/report/generate.py --check
}

check_dependencies() {
    local report
    if ! "$CARGO" deny --version >/dev/null 2>&1; then
        say "cargo-deny is missing: installing it (takes some minutes, once)"
        "$CARGO" install --locked cargo-deny ||
            fail "cargo-deny could not be installed (the reason is above)" \
                "Install it yourself: cargo install --locked cargo-deny"
    fi
    "$CARGO" deny --workspace --all-features check licenses bans sources

    # The advisory database is a git repository that may be unreachable. That is not a fault of
    # this project, but it must not look like a successful check either.
    if report=$("$CARGO" deny --workspace --all-features check advisories 2>&1); then
        say "advisories ok"
    elif grep -q "failed to fetch advisory database" <<<"$report"; then
        say "warning: security advisories were NOT checked, because their database is unreachable."
        say "         Run \`make lint\` again with access to the internet."
    else
        say "$report"
        exit 1
    fi
}

check_scripts
check_rust
[ "${1:-}" != code ] || exit 0

"$PYTHON" -B bin/scripts/check_links.py
"$PYTHON" -B bin/scripts/check_imports.py
"$CARGO" metadata --format-version 1 --no-deps --locked | "$PYTHON" -B bin/scripts/check_groups.py
check_json_readers
check_report
check_workflows
check_browser_code
check_rust_documentation
check_dependencies
