"""The results of a call, and waiting for one submitted job."""

import weakref
from collections.abc import Callable, Generator, Iterable
from typing import TYPE_CHECKING, Any, NamedTuple, Self

from fencefs import _native

if TYPE_CHECKING:
    import asyncio


class Results(list[bool]):
    """A bool for each key of a call, with the details that tell a miss from a failure."""

    failed: list[bool]
    """For each key, whether its result is False because of a failure."""
    error: str | None
    """The first failure."""
    bytes: int
    """The bytes that were read or written. A put of a key that was there writes none."""

    def __init__(self, results: Iterable[bool] = ()) -> None:
        super().__init__(results)
        self.failed, self.error, self.bytes = [False] * len(self), None, 0


class Completion(NamedTuple):
    """A submitted job that has ended. The library no longer touches its buffers."""

    id: int
    results: Results
    error: str | None
    """The first failure other than a plain miss."""
    seconds: float


class Job(int):
    """The id of a submitted job, which can also be waited for or awaited. `completions()` then no longer returns the job."""

    _handle: _native.Job
    _finish: Callable[["_native.Outcome"], Completion]

    @classmethod
    def _of(cls, number: int, native: _native.Job, finish: Callable[["_native.Outcome"], Completion]) -> Self:
        job = cls(number)
        job._handle, job._finish = native, finish
        return job

    def done(self) -> bool:
        """Whether the job has ended."""
        return self._handle.done()

    def wait(self, timeout: float | None = None) -> Completion:
        """Waits for the job. After a TimeoutError or Ctrl-C it goes on, and still uses its buffers."""
        outcome = self._handle.wait(timeout)
        if outcome is None:
            raise TimeoutError(f"job {self} has not ended within {timeout} s")
        return self._finish(outcome)

    def __await__(self) -> Generator[Any, None, Completion]:
        """Waits without blocking the event loop. If the task is cancelled the job goes on, and still uses its buffers."""
        if not self.done():
            yield from _Waker.current().ended(self).__await__()
        return self.wait()

    def __reduce__(self) -> tuple[type[int], tuple[int]]:
        """A copy is the plain id."""
        return int, (int(self),)


class _Waker:
    """Resolves the futures of one event loop through one descriptor. Only the loop refers to it, while jobs are awaited."""

    def __init__(self, loop: "asyncio.AbstractEventLoop") -> None:
        self._loop = loop
        self._mailbox = _native.Mailbox()
        self._awaited: dict[int, tuple[Job, list[asyncio.Future[None]]]] = {}
        loop.add_reader(self._mailbox.fileno(), self._wake)

    @staticmethod
    def current() -> "_Waker":
        # Imported here because it takes longer than the rest of the package.
        import asyncio

        loop = asyncio.get_running_loop()
        waker = _wakers.get(loop)
        if waker is None:
            waker = _wakers[loop] = _Waker(loop)
        return waker

    def ended(self, job: Job) -> "asyncio.Future[None]":
        if job not in self._awaited:
            job._handle.notify(self._mailbox)
            self._awaited[job] = job, []
        future = self._loop.create_future()
        self._awaited[job][1].append(future)
        return future

    def _wake(self) -> None:
        for number, *_ in self._mailbox.take():
            job, futures = self._awaited.pop(number)
            # This takes the job out of `completions()` even if its task was cancelled.
            job._handle.wait(None)
            for future in futures:
                if not future.done():
                    future.set_result(None)
        if not self._awaited:
            self._loop.remove_reader(self._mailbox.fileno())
            del _wakers[self._loop]


_wakers: "weakref.WeakValueDictionary[asyncio.AbstractEventLoop, _Waker]" = weakref.WeakValueDictionary()
