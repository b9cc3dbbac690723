# shellcheck shell=bash
# Prepares a machine for scripts/test: the packages that its stages need, FUSE, and the filesystem that the tests' files are on.
# shellcheck source=.ci/tool-versions.sh
. .ci/tool-versions.sh

# need PROGRAM PACKAGE
need() {
    PATH=$PATH:/usr/sbin command -v "$1" >/dev/null 2>&1 || echo "$2"
}

# Prints the Debian packages that a build lacks.
missing_compiler() {
    need cc gcc
    [ -e /usr/include/stdio.h ] || echo libc6-dev
}

# missing_packages STAGE...: prints the Debian packages that these stages lack. The short run is the stage `short` here.
missing_packages() {
    local stage
    for stage; do
        missing_compiler
        python3 -c "import json, sqlite3" 2>/dev/null || echo python3
        [[ $stage == @(short|lib|mount|soak) ]] || python3 -c 'import ensurepip' 2>/dev/null || echo python3-venv
        if [ "$stage" = lint ]; then
            need shellcheck shellcheck
            continue
        fi
        need setfattr attr
        need chattr e2fsprogs
        [ "$stage" != short ] || continue
        need fusermount3 fuse3
        need pgrep procps
        need mkfs.btrfs btrfs-progs
        need mkfs.xfs xfsprogs
        need tar tar
        [[ $stage != @(mount|client) ]] || need fincore util-linux-extra
        case $stage in
        lib) need groff groff-base ;;
        mount)
            need openssl openssl
            need ip iproute2
            need qemu-storage-daemon qemu-utils
            need bindfs bindfs
            need busybox busybox
            need systemd-analyze systemd
            /usr/bin/python3 -c 'import yaml' 2>/dev/null || echo python3-yaml
            ;;
        csi) need podman podman && need runc runc && need busybox busybox ;;
        esac
    done | sort -u
}

# Runs apt-get update, as root and only once.
update_package_lists() {
    [ "$(id -u)" = 0 ] && [ -z "${has_package_lists:-}" ] || return 0
    has_package_lists=yes
    timeout 300 apt-get update -qq || echo "apt-get update failed; trying with the lists that are there"
}

# install_packages PACKAGE...: as root with apt-get. Tests whose program is still missing are skipped.
install_packages() {
    [ $# -gt 0 ] || return 0
    if [ "$(id -u)" != 0 ] || ! command -v apt-get >/dev/null 2>&1; then
        echo "Install these packages of Debian as root, or your distribution's equivalents: $*"
        return
    fi
    echo "about to install with apt-get: $*"
    if [ -t 0 ] && [ -t 1 ]; then
        echo "in 10 seconds (press Ctrl-C to cancel)"
        sleep 10
    fi
    update_package_lists
    DEBIAN_FRONTEND=noninteractive timeout 600 apt-get install -y -qq --no-install-recommends "$@" >/dev/null ||
        echo "could not install all of: $*"
}

# find_linter PROGRAM DIRECTORY: puts the program in PATH, or fails. If it is missing, micromamba installs it in DIRECTORY.
find_linter() {
    PATH=$PATH:$2/bin
    command -v "$1" >/dev/null 2>&1 && return
    command -v micromamba >/dev/null 2>&1 && timeout 300 micromamba create -qy -p "$2" -c conda-forge "$1=${CONDA_VERSIONS[$1]}" >/dev/null
}

# find_unpacked PROGRAM DIRECTORY PACKAGE...: puts the program in PATH, or fails. If it is missing, the first of these packages
# that the distribution has is unpacked in DIRECTORY. Unlike an installation, that starts no server and needs no root.
find_unpacked() {
    PATH=$PATH:$2/usr/bin
    command -v "$1" >/dev/null 2>&1 && return
    command -v apt-get >/dev/null 2>&1 || return
    echo "unpacking $1 in $2"
    update_package_lists
    mkdir -p "$2"
    local package
    for package in "${@:3}"; do
        env --chdir "$2" timeout 300 apt-get download -qq "$package" 2>/dev/null || continue
        dpkg-deb --extract "$2/$package"_*.deb "$2" && return
    done
    return 1
}

# Provides /dev/fuse if it is missing and this machine allows its use.
load_fuse() {
    [ "$(id -u)" = 0 ] && [ ! -e /dev/fuse ] || return 0
    modprobe fuse 2>/dev/null || true
    mknod -m 0666 /dev/fuse c 10 229 2>/dev/null || return 0
    # A default container may create the device file, but not open it.
    true 2>/dev/null <>/dev/fuse || rm /dev/fuse
}

# Mounts the kernel's list of FUSE connections where systemd would. Some tests abort their connection there.
mount_fusectl() {
    mountpoint -q /sys/fs/fuse/connections || mount -t fusectl fusectl /sys/fs/fuse/connections
}

# remove_with_mounts DIRECTORY: also removes the mounts and immutable mountpoints that interrupted tests have left there.
# A daemon ends with its mount.
remove_with_mounts() {
    findmnt --list --noheadings --output TARGET | awk -v top="$1/" 'index($0, top) == 1' | sort --reverse |
        xargs --no-run-if-empty --delimiter='\n' umount --lazy --internal-only --no-canonicalize
    rm -rf --one-file-system "$1" 2>/dev/null && return
    chattr -R -f -i "$1"
    rm -rf --one-file-system "$1"
}

# mount_in_memory DIRECTORY: mounts an ext4 whose image is in memory; fails where that has no room.
# Stores sync their whole filesystem. On this one that waits neither for a disk nor for what the compiler has written.
mount_in_memory() {
    local free_gib shm_gib image status=0
    free_gib=$(awk '/^MemAvailable:/ { print int($2 / 1048576) }' /proc/meminfo)
    shm_gib=$(df --output=avail -BG /dev/shm | tr -dc 0-9) || return
    [ "$(id -u)" = 0 ] && [ "$free_gib" -ge 16 ] && [ "$shm_gib" -ge 12 ] || return
    image=$(mktemp -p /dev/shm)
    truncate -s 64G "$image" && mkfs.ext4 -q -J size=64 "$image" && mount -o loop,discard,nobarrier,noinit_itable "$image" "$1" &&
        chmod 1777 "$1" || status=$?
    rm "$image"
    return "$status"
}
