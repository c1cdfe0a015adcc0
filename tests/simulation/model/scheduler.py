"""A seeded greenlet scheduler with a virtual clock, which may switch to any other task at every wait."""

from __future__ import annotations

import hashlib
import heapq
import itertools
from collections import deque
from collections.abc import Callable
from random import Random

import greenlet

START = 1_700_000_000.0
STEP_HISTORY_SIZE = 50


class Stuck(Exception):
    """The run exceeded its step limit, probably because a task is looping."""


class SimTask:
    """A greenlet that belongs to a simulated process. `join` waits on the virtual clock."""

    def __init__(self, scheduler: Scheduler, name: str, target: Callable[[], None], process: object) -> None:
        self.name = name
        self.process = process
        self.done = SimSignal(scheduler)
        self.error: BaseException | None = None
        self._target = target
        self.greenlet = greenlet.greenlet(self._run, parent=scheduler.hub)

    def _run(self) -> None:
        try:
            self._target()
        except Exception as error:  # the scheduler re-raises it
            self.error = error
        self.done.set()

    def join(self, timeout: float | None = None) -> None:
        self.done.wait(timeout)


class SimSignal:
    """An event on the virtual clock."""

    __slots__ = ("_scheduler", "_set", "_waiters")

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._set = False
        self._waiters: list[Wait] = []

    def set(self) -> None:
        self._set = True
        for wait in self._waiters:
            self._scheduler.wake(wait)
        self._waiters.clear()

    def clear(self) -> None:
        self._set = False

    def is_set(self) -> bool:
        return self._set

    def wait(self, timeout: float | None = None) -> bool:
        if self._set:
            self._scheduler.pause()
            return True
        wait = self._scheduler.park(timeout)
        self._waiters.append(wait)
        self._scheduler.leave()
        return self._set


class Wait:
    """A waiting task or a scheduled callback. It is woken at most once."""

    __slots__ = ("call", "task", "woken")

    def __init__(self, task: SimTask | None, call: Callable[[], None] | None = None) -> None:
        self.task = task
        self.call = call
        self.woken = False


class Scheduler:
    """Runs tasks in a random order that depends only on the seed.

    `now` is Unix time and may jump. `monotonic` advances whenever no task is runnable, and otherwise with probability
    `drift` per step.
    """

    def __init__(self, seed: int, *, start: float = START, drift: float = 0.02) -> None:
        self.random = Random(seed)
        self.offset = start
        self.monotonic = 0.0
        self.drift = drift
        self.steps = 0
        self.current: SimTask | None = None
        self.last: deque[tuple[float, str]] = deque(maxlen=STEP_HISTORY_SIZE)
        self.hub = greenlet.getcurrent()
        self.forbidden = False
        """Whether a transaction is open, which forbids yielding."""
        self.held = 0
        """The publishing lock's hold count."""
        self.stall: Callable[[SimTask], float] = lambda _task: 0.0
        """Returns the number of seconds to stall a task that is about to run."""
        self._illegal_yield: AssertionError | None = None
        """Re-raised between steps, in case the code under test swallowed it."""
        self._hash = hashlib.blake2b(digest_size=8)
        self._ready: list[SimTask] = []
        self._sleeping: list[tuple[float, int, Wait]] = []
        self._order = itertools.count()
        self._dead: set[object] = set()
        self._tasks: list[SimTask] = []
        """References every task, because finalizing a killed task would run its `finally` blocks."""
        self._closed = False

    @property
    def now(self) -> float:
        return self.offset + self.monotonic

    def signal(self) -> SimSignal:
        return SimSignal(self)

    def spawn(self, name: str, target: Callable[[], None], process: object = None) -> SimTask:
        task = SimTask(self, name, target, process)
        self._ready.append(task)
        self._tasks.append(task)
        return task

    def kill(self, process: object) -> None:
        """Kill a process. Its tasks never run again, not even their `finally` blocks."""
        self._dead.add(process)
        self._ready = [task for task in self._ready if task.process is not process]

    def close(self) -> None:
        """Unwind all tasks. The garbage collector cannot free a suspended greenlet, nor the run that it refers to."""
        self._closed = True
        for task in self._tasks:
            self.current = task
            task.greenlet.throw()

    def dead(self, process: object) -> bool:
        return process in self._dead

    def sleep(self, seconds: float) -> None:
        self.park(seconds)
        self.leave()

    def later(self, seconds: float, call: Callable[[], None]) -> None:
        """Schedule a callback after `seconds`. It may wake tasks, but must not block."""
        self._sleep(seconds, Wait(None, call))

    def pause(self) -> None:
        """Yield to other tasks."""
        assert self.current is not None
        self._ready.append(self.current)
        self.leave()

    def park(self, timeout: float | None) -> Wait:
        assert self.current is not None
        wait = Wait(self.current)
        if timeout is not None:
            self._sleep(timeout, wait)
        return wait

    def leave(self) -> None:
        if self._closed:
            raise greenlet.GreenletExit
        if self.forbidden or self.held:
            self._illegal_yield = AssertionError(
                "a task yielded inside a transaction or while it held the fleet view's lock"
            )
            raise self._illegal_yield
        self.hub.switch()

    def wake(self, wait: Wait) -> None:
        if not wait.woken:
            wait.woken = True
            if wait.task is not None:
                self._ready.append(wait.task)

    def run(self, until: Callable[[], bool], *, limit: int, after_step: Callable[[], None] = lambda: None) -> None:
        """Run tasks until `until` is true between steps, or no task is runnable.

        Raises Stuck after `limit` steps, and propagates any exception from a task.
        """
        while not until():
            self.steps += 1
            if self.steps > limit:
                raise Stuck(f"{limit} steps")
            task = self._next()
            if task is None:
                return
            if task.process in self._dead:
                continue
            seconds = self.stall(task)
            if seconds:
                self._sleep(seconds, Wait(task))
                continue
            self.current = task
            self.last.append((self.monotonic, task.name))
            self._hash.update(b"%f %s" % (self.monotonic, task.name.encode()))
            task.greenlet.switch()
            self.current = None
            if self._illegal_yield is not None:
                raise self._illegal_yield
            if task.error is not None:
                raise task.error
            after_step()

    def digest(self) -> str:
        """A hash of all steps, to compare two runs."""
        return self._hash.hexdigest()

    def _sleep(self, seconds: float, wait: Wait) -> None:
        heapq.heappush(self._sleeping, (self.monotonic + max(seconds, 0.0), next(self._order), wait))

    def _next(self) -> SimTask | None:
        while not self._ready:
            if not self._sleeping:
                return None
            self._advance()
        if self._sleeping and self.random.random() < self.drift:
            self._advance()
            if not self._ready:  # a scheduled call has killed the processes of all ready tasks
                return self._next()
        number = int(self.random.random() * len(self._ready))
        self._ready[number], self._ready[-1] = self._ready[-1], self._ready[number]
        return self._ready.pop()

    def _advance(self) -> None:
        """Advance the clock to the next sleeping task or callback."""
        at, _, wait = heapq.heappop(self._sleeping)
        while wait.woken:
            if not self._sleeping:
                return
            at, _, wait = heapq.heappop(self._sleeping)
        self.monotonic = max(at, self.monotonic)
        self.wake(wait)
        if wait.call is not None:
            wait.call()


class FairLock:
    """A FIFO lock. A task may block while holding it."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._taken = False
        self._waiting: deque[SimSignal] = deque()

    def __enter__(self) -> None:
        if self._taken:
            signal = self._scheduler.signal()
            self._waiting.append(signal)
            signal.wait()
        self._taken = True

    def __exit__(self, *_: object) -> None:
        if self._waiting:
            self._waiting.popleft().set()
        else:
            self._taken = False
