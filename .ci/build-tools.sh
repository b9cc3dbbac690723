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

ARM64=aarch64-unknown-linux-gnu
# The C library of Ubuntu 22.04, the oldest release that the program supports.
OLDEST_GLIBC=2.35

# zig_cc MACHINE: writes a C compiler and linker for that machine and the oldest C library, and prints its path.
zig_cc() {
    local script=$PWD/target/package/zig-cc-$1
    mkdir -p "${script%/*}"
    printf '#!/bin/sh\nexec maturin zig cc -- -target %s "$@"\n' "$1-linux-gnu.$OLDEST_GLIBC" >"$script"
    chmod +x "$script"
    echo "$script"
}

need_arm64_rust() {
    [ -d "$(rustc --print target-libdir --target "$ARM64")" ] && return
    echo "Rust has no standard library for arm64: rustup target add $ARM64" >&2
    exit 1
}

# arm64_cargo COMMAND [ARGUMENT...]: cargo, building for arm64 on any host.
arm64_cargo() {
    need_arm64_rust
    install_zig >&2
    local cc
    cc=$(zig_cc aarch64)
    CC_aarch64_unknown_linux_gnu=$cc CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=$cc cargo "$1" --target "$ARM64" "${@:2}"
}

# The tools with which another host splits off an arm64 program's symbols, and runs it.
need_arm64_tools() {
    command -v aarch64-linux-gnu-objcopy >/dev/null && command -v qemu-aarch64-static >/dev/null && [ -e /usr/aarch64-linux-gnu/lib/libc.so.6 ] && return
    echo "a package for arm64 needs more tools: apt-get install binutils-aarch64-linux-gnu libc6-arm64-cross qemu-user-static" >&2
    exit 1
}
