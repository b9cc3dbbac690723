"""Runs a command as a container runtime does in a pod with hostUsers: false.

    idmap_container.py SOURCE TARGET COMMAND...

The command is root of a user namespace whose IDs begin at 100000. Its only FUSE mount is an idmapped one of SOURCE at TARGET.
"""

import ctypes
import os
import struct
import subprocess
import sys

OPEN_TREE, MOVE_MOUNT, MOUNT_SETATTR = 428, 429, 442
AT_FDCWD, AT_EMPTY_PATH, OPEN_TREE_CLONE, MOVE_MOUNT_F_EMPTY_PATH, MOUNT_ATTR_IDMAP = -100, 0x1000, 1, 4, 0x100000
CLONE_NEWNS, MS_REC, MS_PRIVATE, MNT_DETACH = 0x20000, 0x4000, 0x40000, 2
libc = ctypes.CDLL(None, use_errno=True)


def checked(result: int) -> int:
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def user_namespace() -> int:
    command = ["unshare", "--user", "sh", "-c", "echo; read -r end"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout and holder.stdout.readline()
        for name in ("uid_map", "gid_map"):
            with open(f"/proc/{holder.pid}/{name}", "w", encoding="ascii") as ids:
                ids.write("0 100000 65536")
        return os.open(f"/proc/{holder.pid}/ns/user", os.O_RDONLY)


source, target, *command = sys.argv[1:]
users = user_namespace()
tree = checked(libc.syscall(OPEN_TREE, AT_FDCWD, os.fsencode(source), OPEN_TREE_CLONE | os.O_CLOEXEC))
attributes = struct.pack("4Q", MOUNT_ATTR_IDMAP, 0, 0, users)
checked(libc.syscall(MOUNT_SETATTR, tree, b"", AT_EMPTY_PATH, attributes, ctypes.c_size_t(len(attributes))))
checked(libc.unshare(CLONE_NEWNS))
checked(libc.mount(None, b"/", None, ctypes.c_ulong(MS_REC | MS_PRIVATE), None))
with open("/proc/self/mountinfo", "rb") as table:
    for line in reversed(table.readlines()):
        if b" - fuse" in line:
            libc.umount2(line.split()[4], MNT_DETACH)
checked(libc.syscall(MOVE_MOUNT, tree, b"", AT_FDCWD, os.fsencode(target), MOVE_MOUNT_F_EMPTY_PATH))
os.chdir(target)
checked(libc.setns(users, 0))
checked(libc.unshare(CLONE_NEWNS))
os.setgroups([])
os.setgid(0)
os.setuid(0)
os.execvp(command[0], command)
