"""`fencefs-csi prepare-node` and `erase-node` on loop devices. Each script is process 1 of namespaces of its own, and so the node."""

import os
import struct

import pytest
from host import TOOLS, require, run

# `refuses WORDS ARGUMENT...` expects the program to fail with these words.
PRELUDE = """
trap 'echo "failed: $BASH_COMMAND" >&2' ERR
# The copies of other tests' mounts would keep their daemons and drives.
findmnt -rno TARGET | grep -E '/(fencefs-test-|var/lib/)' | xargs -r umount -ilc 2>/dev/null || true
refuses() { ! $CSI "${@:2}" 2>said && grep -q -- "$1" said || { cat said >&2; false; }; }
is_blank() { signatures=$(wipefs "$@"); [ -z "$signatures" ]; }
serve() { $F mount $D/store $D/mnt --preset engines --no-max-wait --no-keep-awake; }
"""
# The device $C plays the array of $A and $B, since the test must not need a kernel with RAID.
MDADM = """
mount -t tmpfs none /usr/local/sbin; mkdir holders
for device in $A $B; do mount --bind holders /sys/class/block/${device##*/}/holders; done
cat >/usr/local/sbin/mdadm <<END
#!/bin/sh
cd $PWD; echo \\$1 >>calls
[ \\$1 != --create ] || for device in $A $B; do dd if=member of=\\$device status=none; done
if [ \\$1 = --stop ]; then rm holders/*; else touch holders/${C##*/}; fi
END
chmod +x /usr/local/sbin/mdadm
"""


@pytest.fixture
def on_node(tmp_path):
    require("mount")
    require("loop")
    devices = {}
    for name in "ABC":
        run("truncate", "--size=64M", tmp_path / name)
        devices[name] = run("losetup", "--find", "--show", tmp_path / name)
    env = os.environ | devices | {"CSI": str(TOOLS / "fencefs-csi"), "F": str(TOOLS / "fencefs"), "D": f"{tmp_path}/node"}
    unshare = ["unshare", "--mount", "--pid", "--fork", "--mount-proc", f"--wd={tmp_path}"]
    yield lambda script: run(*unshare, "bash", "-Eeuc", PRELUDE + script, env=env)
    run("losetup", "--detach", *devices.values())


def raid_member(name):
    """The start of a device with a superblock of version 1.2, as far as wipefs reads it."""
    block = bytearray(struct.pack("<II8x16s32s", 0xA92B4EFC, 1, b"0123456789abcdef", name).ljust(256, b"\0"))
    struct.pack_into("<Q", block, 144, 8)
    total = sum(struct.unpack("<64I", block))
    struct.pack_into("<I", block, 216, (total + (total >> 32)) & 0xFFFFFFFF)
    return bytes(4096) + block


def test_a_device_with_any_other_signature_is_never_changed(on_node, tmp_path):
    (tmp_path / "member").write_bytes(raid_member(b"host:data"))
    (tmp_path / "table").write_bytes(struct.pack("<446xB3xB3xII48xH", 0, 0x83, 2048, 2048, 0xAA55))
    on_node("""
        for make in 'mkfs.ext4 -q' 'mkfs.ext4 -q -L data' 'mkfs.ext4 -q -L backup:fencefs' 'mkswap -L fencefs' 'cp member' 'cp table'; do
            $make $A; before=$(cksum $A $B)
            refuses "$A is not blank" prepare-node $D --device $A
            refuses "$A is not blank" prepare-node $D --device $B --device $A
            refuses "$A is not blank" erase-node $D --device $A
            [ "$(cksum $A $B)" = "$before" ]; wipefs -aq $A
        done
        ln -s $A link; refuses 'are one device' prepare-node $D --device $A --device $PWD/link
        refuses 'not a block device' prepare-node $D --device $PWD/member
        refuses 'cannot find' prepare-node $D --device $PWD/none
        python3 -c 'import os, sys; os.set_inheritable(os.open(sys.argv[1], os.O_EXCL), True); os.execv(sys.argv[2], sys.argv[2:])' \\
            $A $CSI prepare-node $D --device $A 2>&1 | grep -q 'is in use'
        touch $D/file; refuses 'already holds files' prepare-node $D --device $A
        is_blank $A $B
    """)


def test_a_blank_device_is_formatted_once_and_erased_after_its_daemon(on_node):
    on_node("""
        refuses 'no drive is mounted' prepare-node $D
        $CSI prepare-node $D --device $A; serve; echo value >$D/mnt/default/key
        $CSI prepare-node $D --device $A; $CSI prepare-node $D
        refuses 'another drive' prepare-node $D --device $B
        $F umount $D/mnt; umount $D; $CSI prepare-node $D --device $A; serve
        mkfifo log; $CSI erase-node $D --device $A 2>log & exec 3<log; read -r line <&3; [[ $line == *waiting* ]]
        [ $(cat $D/mnt/default/key) = value ]; touch $D/other; $F umount $D/mnt
        wait $! && exit 1; grep -q 'also holds "other"' <&3
        umount $D; refuses 'also holds "other"' erase-node $D --device $A
        mkdir -p $D/store/mine; refuses 'not a fencefs store' erase-node $D --device $A; rm -r $D/other $D/store
        $CSI erase-node $D --device $A; $CSI erase-node $D --device $A
        [ ! -e $D ]; is_blank $A
    """)


def test_a_mount_beside_the_drive_gets_it_once_it_is_prepared(on_node):
    on_node("""
        P=$PWD/parent; node="$D --mount-parent $P"; mkdir $P
        $CSI prepare-node $node --may-fail 2>said; grep -q 'no drive is mounted' said
        $F mount $P/drive/store $P/mnt --preset engines --no-max-wait --no-keep-awake --require-drive $P/drive --serve-without-drive
        $CSI prepare-node $node --device $A & $CSI prepare-node $node --device $A; wait $!; [ $(grep -c " $P/drive " /proc/mounts) = 1 ]
        timeout 60 sh -c "until $F status $P/mnt; do sleep 0.1; done" >/dev/null; [ -e $D/store/lock ]
        $F umount $P/mnt; umount $D; refuses 'no drive is mounted' prepare-node $node; [ ! -e $P/drive/store ]
        $CSI prepare-node $node --device $A; $CSI erase-node $node --device $A
        [ ! -e $D ]; [ ! -e $P ]; is_blank $A
    """)


def test_several_devices_become_one_array_that_is_found_again(on_node, tmp_path):
    (tmp_path / "member").write_bytes(raid_member(b"any:fencefs"))
    script = """
        both="$D --device $A --device $B"
        mkfs.ext4 -q -L fencefs $C; debugfs -wR 'mkdir scrambled' $C >/dev/null 2>&1
        $CSI prepare-node $both; [ ! -e $D/scrambled ]; touch $D/kept; $CSI prepare-node $both
        umount $D; $CSI prepare-node $both
        umount $D; rm holders/*; $CSI prepare-node $both
        umount $D; rm holders/*; refuses 'also holds "kept"' erase-node $both; rm $D/kept
        $CSI erase-node $both; is_blank $A $B $C
        cp member $A; refuses 'of an earlier array' prepare-node $both
        cat calls
    """
    assert on_node(MDADM + script).split() == ["--create", "--assemble", "--assemble", "--stop"]


def test_erasing_fails_while_the_drive_is_not_mounted(on_node):
    on_node("""
        mkfs.ext4 -q $A; mkdir $D; mount $A $D; mkdir $D/store; touch $D/store/lock; umount $D
        refuses 'cannot be erased' erase-node $D --mount-parent $PWD/parent
        mount -t tmpfs none /etc; echo "$A $D ext4 nofail" >/etc/fstab
        refuses 'cannot be erased' erase-node $D
        mount $A $D; $CSI erase-node $D --mount-parent $PWD/parent; $CSI erase-node $D; [ ! -e $D/store ]
    """)


def test_a_device_is_erased_although_a_container_has_a_copy_of_its_mount(on_node):
    on_node("""
        $CSI prepare-node $D --device $A
        mkfifo started; unshare --mount sh -c 'echo >started; exec sleep 600' >/dev/null 2>&1 & read -r <started
        $CSI erase-node $D --device $A; is_blank $A
    """)


def test_the_check_waits_for_each_drive_that_the_driver_has_had(on_node):
    on_node("""
        K=$PWD/kubelet; mkfifo log
        refuses kubeletDir await-erased $K
        mkdir -p $K/pods $K/plugins/csi.fencefs; mount -t tmpfs none /run; ln -s $K/plugins/csi.fencefs /run/csi
        $CSI prepare-node $D --device $A; mkdir $D/store; touch $D/store/lock
        for drive in blank:$D manual:$PWD/other; do
            FENCEFS_CSI_DRIVE=$drive $CSI --endpoint /run/csi/socket --mount /unused 2>log &
            grep -q serving log; kill $!; wait
        done
        FENCEFS_CSI_COMMAND="await-erased $K manual:$PWD/wrong" $CSI --version 2>log & exec 3<log
        read -r line <&3; [[ $line == *"drive.type=blank, drive.path=$D "* ]]
        umount -l $D; read -r line <&3; [[ $line == *"no drive is mounted at $D"* ]]
        kill $!; wait
        $CSI erase-node $D --device $A; $CSI await-erased $K blank:$D; [ ! -e /run/csi/drives ]
        $CSI await-erased $K blank:$D
    """)
