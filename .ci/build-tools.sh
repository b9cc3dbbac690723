# shellcheck shell=bash
# Sourced from the repository's root by the scripts that build what is shipped.

# The Cargo profile, and the directory that Cargo builds it in.
profile=${FENCEFS_PROFILE:-release}
# shellcheck disable=SC2034 # The sourcing scripts use it.
profile_dir=${CARGO_TARGET_DIR:-target}/${profile/#dev/debug}

# Installs maturin and Zig below target/, and puts them in PATH. Zig links against an older glibc than this host's.
install_zig() {
    # shellcheck source=.ci/python-tools.sh
    . .ci/python-tools.sh
    "$tools/bin/pip" install --quiet --disable-pip-version-check ziglang==0.17.0
    PATH=$tools/bin:$PATH
}
