"""A slow disk whose latencies can be changed while it runs, and which shows the requests that wait at it.

`python3 gauged_disk.py IMAGE GAUGES` is mounted over the file IMAGE until it is unmounted. It shares the file GAUGES with its user.
A waiting request holds no thread, so only the loop device limits their number.
"""

import ctypes
import errno
import mmap
import os
import select
import struct
import sys
import time
from collections import deque
from typing import NamedTuple

# These numbers and the formats of the messages follow version 7.31 of <linux/fuse.h>.
FORGET, GETATTR, OPEN, READ, WRITE, INIT, INTERRUPT, BATCH_FORGET = 2, 3, 14, 15, 16, 26, 36, 42
ASYNC_READ, BIG_WRITES, ASYNC_DIO, MAX_PAGES = 1, 1 << 5, 1 << 15, 1 << 22
FOPEN_DIRECT_IO = 1
REQUEST = struct.Struct("=4xIQ24x")
TRANSFER = struct.Struct("=8xQI20x")
ANSWER = struct.Struct("=IiQ")
LARGEST_TRANSFER = 1 << 20
MOST_WAITING = 4096
# A lowered latency applies to the waiting requests within this time.
LONGEST_SLEEP = 0.01


class Gauge(ctypes.Structure):
    """The reads or the writes of the disk. The user sets the latency in seconds, and the disk sets the rest."""

    _fields_ = [("latency", ctypes.c_double), ("waiting", ctypes.c_int64), ("waiting_bytes", ctypes.c_int64), ("total", ctypes.c_int64)]


def shared_gauges(path: str) -> tuple[Gauge, Gauge]:
    """Maps the gauges of the reads and of the writes."""
    with open(path, "a+b") as file:
        file.truncate(2 * ctypes.sizeof(Gauge))
        memory = mmap.mmap(file.fileno(), 0)
    return Gauge.from_buffer(memory), Gauge.from_buffer(memory, ctypes.sizeof(Gauge))


class Waiting(NamedTuple):
    since: float
    unique: int
    length: int
    answer: bytes | memoryview


class Queue:
    """Holds requests for the latency of its gauge."""

    def __init__(self, gauge: Gauge) -> None:
        self.gauge = gauge
        self.requests: deque[Waiting] = deque()

    def add(self, request: Waiting) -> None:
        self.requests.append(request)
        self.gauge.total += 1
        self.gauge.waiting += 1
        self.gauge.waiting_bytes += request.length

    def next_due(self) -> float:
        return self.requests[0].since + self.gauge.latency

    def take_due(self, now: float) -> Waiting | None:
        if not self.requests or self.next_due() > now:
            return None
        request = self.requests.popleft()
        self.gauge.waiting -= 1
        self.gauge.waiting_bytes -= request.length
        return request


class Server:
    def __init__(self, image: str, gauges: str) -> None:
        with open(image, "r+b") as file:
            self.image = memoryview(mmap.mmap(file.fileno(), 0))
        self.reads, self.writes = map(Queue, shared_gauges(gauges))
        self.device = os.open("/dev/fuse", os.O_RDWR)
        options = f"fd={self.device},rootmode=100000,user_id=0,group_id=0"
        if ctypes.CDLL(None, use_errno=True).mount(b"disk", os.fsencode(image), b"fuse", ctypes.c_ulong(0), options.encode()):
            raise OSError(ctypes.get_errno(), f"cannot mount over {image}")

    def answer(self, unique: int, data: bytes | memoryview = b"", error: int = 0) -> None:
        os.writev(self.device, [ANSWER.pack(ANSWER.size + len(data), -error, unique), data])

    def accept(self, message: memoryview) -> None:
        opcode, unique = REQUEST.unpack_from(message)
        if opcode == READ:
            offset, length = TRANSFER.unpack_from(message, REQUEST.size)
            self.reads.add(Waiting(time.monotonic(), unique, length, self.image[offset : offset + length]))
        elif opcode == WRITE:
            offset, length = TRANSFER.unpack_from(message, REQUEST.size)
            self.image[offset : offset + length] = message[REQUEST.size + TRANSFER.size :]
            self.writes.add(Waiting(time.monotonic(), unique, length, struct.pack("=I4x", length)))
        elif opcode == INIT:
            flags = ASYNC_READ | BIG_WRITES | ASYNC_DIO | MAX_PAGES
            pages = LARGEST_TRANSFER // mmap.PAGESIZE
            self.answer(unique, struct.pack("=2I4xI2HI4xH34x", 7, 31, flags, MOST_WAITING, MOST_WAITING, LARGEST_TRANSFER, pages))
        elif opcode == GETATTR:
            # The fields are the seconds of validity, the inode, the size, the mode and the number of links.
            self.answer(unique, struct.pack("=Q8x2Q44x2I20x", 3600, 1, len(self.image), 0o100600, 1))
        elif opcode == OPEN:
            self.answer(unique, struct.pack("=8xI4x", FOPEN_DIRECT_IO))
        elif opcode not in (FORGET, BATCH_FORGET, INTERRUPT):
            self.answer(unique, error=errno.ENOSYS)

    def serve(self) -> None:
        buffer = memoryview(bytearray(2 * LARGEST_TRANSFER))
        queues = (self.reads, self.writes)
        while True:
            for queue in queues:
                while request := queue.take_due(time.monotonic()):
                    self.answer(request.unique, request.answer)
            sleeps = [max(0, queue.next_due() - time.monotonic()) for queue in queues if queue.requests]
            if not sleeps or select.select([self.device], [], [], min(LONGEST_SLEEP, *sleeps))[0]:
                self.accept(buffer[: os.readv(self.device, [buffer])])


if __name__ == "__main__":
    # Ctrl-C must not end the disk before its filesystem is unmounted.
    os.setpgrp()
    server = Server(*sys.argv[1:])
    try:
        server.serve()
    except OSError as e:
        if e.errno not in (errno.ENODEV, errno.ECONNABORTED, errno.ENOENT):
            raise
