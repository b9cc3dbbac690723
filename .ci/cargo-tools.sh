# shellcheck shell=bash
# Sourced from the repository's root. Installs cargo's subcommands below target/, and runs nextest.
built=$(realpath -m "${CARGO_TARGET_DIR:-target}")
# Where every runner leaves its JUnit report, for .ci/summary.py.
export FENCEFS_TEST_RESULTS=${FENCEFS_TEST_RESULTS:-$built/test-results}

# need_cargo_tool NAME [VERSION]: puts cargo-NAME in PATH. VERSION is for a build from source, and one that Rust 1.90 builds.
need_cargo_tool() {
    local prefix=$built/cargo-$1
    PATH=$PATH:$prefix/bin
    mkdir -p "$built"
    (
        # Two stages may want it at once.
        flock 9
        cargo "$1" --version >/dev/null 2>&1 && exit
        echo "installing cargo-$1 in $prefix"
        command -v micromamba >/dev/null 2>&1 && micromamba create -qy -p "$prefix" -c conda-forge "cargo-$1" && exit
        # Unoptimised: it builds in a third of the time, and is fast enough.
        CARGO_PROFILE_DEV_DEBUG=0 cargo install "cargo-$1${2:+@$2}" --locked --debug --root "$prefix"
    ) 9>"$prefix.lock"
}

need_nextest() {
    need_cargo_tool nextest 0.9.128
}

# report_option NAME: prints the option that makes nextest write the report NAME.xml.
report_option() {
    local report=$FENCEFS_TEST_RESULTS/$1
    mkdir -p "$FENCEFS_TEST_RESULTS"
    # A Rust test that cannot run here says "skipped: WHY" and passes, so the output of passed tests is kept too.
    printf "[profile.default.junit]\npath = '''%s.xml'''\nstore-success-output = true\n" "$report" >"$report.toml"
    echo "--tool-config-file=report:$report.toml"
}

# need_tests OPTION... -- FILTER...: builds the tests, and fails if none matches. `cargo test` would succeed.
need_tests() {
    local listed
    listed=$(cargo test "$@" --list) || return
    if [[ $listed != *': test'* ]]; then
        echo "no test matches: cargo test $*" >&2
        return 1
    fi
}
