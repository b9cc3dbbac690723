"""The ioctls LOOK_UP, CONNECT and BORROW as a client without the library makes them. The library's tests use this file too."""

import errno
import fcntl
import os
import socket
import struct

LOOK_UP, CONNECT, BORROW = 0xDD18FC05, 0x8008FC06, 0xDD18FC07


def on_directory(directory, command, argument):
    fd = os.open(directory, os.O_RDONLY)
    try:
        fcntl.ioctl(fd, command, argument)
    finally:
        os.close(fd)
    return argument


def ask(directory, command, names, channel=0, flags=0):
    """The name of each key's errno, or 0."""
    argument = bytearray(struct.pack("4IQ256x7168s", 1, len(names), flags, 0, channel, "\0".join(names).encode()))
    errors = struct.unpack_from(f"{len(names)}i", on_directory(directory, command, argument), 24)
    return [errno.errorcode.get(error, error) for error in errors]


def look_up(directory, names):
    return ask(directory, LOOK_UP, names)


def new_channel(tenant):
    return struct.unpack("Q", on_directory(tenant, CONNECT, bytearray(8)))[0]


class Channel:
    def __init__(self, tenant):
        self.tenant, self.number = tenant, new_channel(tenant)
        place = os.open(f"{tenant}/.fencefs", os.O_PATH)
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as first:
                first.connect(f"/proc/self/fd/{place}/{self.number:016x}")
                (end,) = socket.recv_fds(first, 1, 1)[1]
        finally:
            os.close(place)
        self.socket = socket.socket(fileno=end)

    def borrow(self, names, below="", flags=0):
        """A descriptor for each name, or the name of its errno."""
        errors = ask(f"{self.tenant}/{below}", BORROW, names, self.number, flags)
        files = socket.recv_fds(self.socket, 1, len(names))[1] if 0 in errors else []
        return [error or files.pop(0) for error in errors]

    def read(self, names, below=""):
        """Each value, or the name of its errno."""

        def content(fd):
            with open(fd, "rb") as file:
                return file.read()

        return [fd if isinstance(fd, str) else content(fd) for fd in self.borrow(names, below)]


def outcome(call, *arguments, **more):
    try:
        call(*arguments, **more)
    except OSError as error:
        return errno.errorcode[error.errno]
    return "ok"
