"""A real server that kills itself just before or just after a chosen commit, on SQLite or PostgreSQL."""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from typing import NamedTuple

from rmctl.store.cluster.writer import SharedWriter
from rmctl.store.db.writer import Writer
from tests.support import postgres
from tests.support.fleet import Fleet
from tests.support.forks import RMCTL, start_python
from tests.support.waiting import until

KILL_FILE = "kill.json"


class Kill(NamedTuple):
    """`side` is `before` or `after`. Only commits with `text` in their notifications count, and `skip` of them pass."""

    side: str
    skip: int = 0
    text: str = ""


class KillableServer:
    def __init__(self, fleet: Fleet, flags: Sequence[str]) -> None:
        self._fleet = fleet
        self._flags = flags
        self._start()

    def _start(self) -> None:
        fleet = self._fleet
        code = f"import sys; sys.path.append({str(Path(__file__).parents[2])!r})\n"
        code += f"from {__name__} import install; install()\n{RMCTL}"
        with (fleet.directory / "server.log").open("a") as log:
            self.process = start_python(code, "server", *self._flags, env=fleet.environment, cwd=fleet.cwd, stderr=log)
        with self.process.stdout as output:
            assert "ready" in output.readline()

    def run(self, kill: Kill, story: Callable[[], bool]) -> bool:
        """Call `story` until it returns True, and restart the server if it dies. Return whether it was killed.

        The story must be idempotent, and return False if the server is unreachable.
        """
        file = self._fleet.directory / KILL_FILE
        file.with_suffix(".new").write_text(json.dumps(kill))
        file.with_suffix(".new").rename(file)
        until(lambda: story() or not file.exists())
        if _take(file):
            return False
        assert self.process.wait() == -signal.SIGKILL
        self._start()
        until(story)
        return True

    def run_at_every_commit(self, side: str, story: Callable[[str], bool]) -> Iterator[str]:
        """Repeat a story under new names, each time killing one commit later, and yield each name once it has ended."""
        for skip in count():
            name = f"{side}-{skip}"
            was_killed = self.run(Kill(side, skip), lambda name=name: story(name))
            yield name
            if not was_killed:
                return


@contextmanager
def a_killable_server(fleet: Fleet, database: str, *flags: str) -> Iterator[KillableServer]:
    store = ("--store", postgres.shared().create()) if database == "postgres" else ()
    server = KillableServer(fleet, (*flags, *store))
    try:
        yield server
    finally:
        server.process.terminate()
        server.process.wait()


def install() -> None:
    """Runs in the server. Transactions that have written nothing do not count."""
    _wrap(Writer, lambda writer: writer._connection.driver.total_changes != writer._changes_at_begin)
    _wrap(SharedWriter, lambda writer: writer._connection.has_written())


def _wrap(writer_class: type[Writer], has_written: Callable[[Writer], bool]) -> None:
    file = Path(os.environ["RM_DATA"]) / KILL_FILE
    commit = writer_class._store
    passed = count()

    def store(writer: Writer, notifications: Sequence[object]) -> None:
        try:
            kill = Kill(*json.loads(file.read_text()))
        except FileNotFoundError:
            return commit(writer, notifications)
        if not (has_written(writer) and kill.text in repr(notifications) and next(passed) >= kill.skip and _take(file)):
            return commit(writer, notifications)
        if kill.side == "after":
            commit(writer, notifications)
        print(f"killed: {kill}", file=sys.stderr, flush=True)
        return os.kill(os.getpid(), signal.SIGKILL)

    writer_class._store = store


def _take(file: Path) -> bool:
    """Either the server takes the file and dies, or the test takes it back."""
    try:
        file.unlink()
    except FileNotFoundError:
        return False
    return True
