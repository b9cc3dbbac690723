# shellcheck shell=bash
# Sourced from the repository's root. Installs cargo's subcommands below target/, and builds tests.
# shellcheck source=.ci/tool-versions.sh
. .ci/tool-versions.sh
built=$(realpath -m "${CARGO_TARGET_DIR:-target}")
# Where every runner leaves its JUnit report, for .ci/summary.py.
export FENCEFS_TEST_RESULTS=${FENCEFS_TEST_RESULTS:-$built/test-results}

# need_cargo_tool NAME: puts cargo-NAME in PATH, and installs its pinned version if it is missing.
need_cargo_tool() {
    local version=${CRATE_VERSIONS[cargo-$1]}
    local prefix=$built/cargo-$1-$version
    PATH=$PATH:$prefix/bin
    mkdir -p "$built"
    (
        # Two stages may want it at once.
        flock 9
        cargo "$1" --version >/dev/null 2>&1 && exit
        echo "installing cargo-$1 in $prefix"
        if [ "${CONDA_VERSIONS[cargo-$1]:-}" ] && command -v micromamba >/dev/null 2>&1; then
            micromamba create -qy -p "$prefix" -c conda-forge "cargo-$1=$version" && exit
        fi
        # Unoptimised: it builds in a third of the time, and is fast enough.
        CARGO_PROFILE_DEV_DEBUG=0 cargo install "cargo-$1@$version" --locked --debug --root "$prefix"
    ) 9>"$prefix.lock"
}

# "${build_tests[@]}" FILE OPTION...: builds tests with these options of cargo, and lists their programs in FILE for .ci/rust_tests.py.
# shellcheck disable=SC2016,SC2034
build_tests=(sh -c 'exec cargo test --no-run --message-format=json-render-diagnostics "$@" >"$0"')

# need_tests OPTION... -- FILTER...: builds the tests, and fails if none matches. `cargo test` would succeed.
need_tests() {
    local listed
    listed=$(cargo test "$@" --list) || return
    if [[ $listed != *': test'* ]]; then
        echo "no test matches: cargo test $*" >&2
        return 1
    fi
}
