"""`FifoEvent` releases all waiters when set, and blocks again when cleared."""

from __future__ import annotations

import threading

from rmctl.controllers.runtime.environment import FifoEvent


def test_setting_an_event_releases_all_waiters() -> None:
    event = FifoEvent()
    released: list[bool] = []
    waiters = [threading.Thread(target=lambda: released.append(event.wait())) for _ in range(20)]
    for waiter in waiters:
        waiter.start()
    event.set()
    for waiter in waiters:
        waiter.join()
    assert (released, event.is_set(), event.wait(0.0)) == ([True] * 20, True, True)


def test_a_cleared_event_blocks() -> None:
    event = FifoEvent()
    event.set()
    event.set()
    event.clear()
    assert (event.is_set(), event.wait(0.0)) == (False, False)
    event.set()
    assert event.wait()


def test_no_wakeup_is_lost() -> None:
    """Two threads that take turns never miss a signal."""
    ping, pong = FifoEvent(), FifoEvent()
    turns = 2_000

    def answer() -> None:
        for _ in range(turns):
            ping.wait()
            ping.clear()
            pong.set()

    other = threading.Thread(target=answer)
    other.start()
    done = 0
    for _ in range(turns):
        ping.set()
        pong.wait()
        pong.clear()
        done += 1
    other.join()
    assert done == turns
