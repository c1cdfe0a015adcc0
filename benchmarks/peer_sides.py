"""Workers that run huey, DBOS and procrastinate for the `queue`, `cycle` and `postgres` suites.

Each worker reads its arguments from stdin, one request per line, and prints a line when the request completes.
"""

from __future__ import annotations

import asyncio
import importlib.metadata
import os
import sys
import threading
from collections.abc import Callable
from pathlib import Path

Work = Callable[..., int]


def huey(directory: Path) -> Work:
    """Enqueue and dequeue items on huey's SQLite queue, with `callers` threads and full durability."""
    from huey.storage import SqliteStorage

    storage = SqliteStorage("bench", filename=str(directory / "huey.db"), fsync=True, timeout=60)

    def work(callers: int, items: int) -> int:
        def put_and_take() -> None:
            for _ in range(items):
                storage.enqueue(b"item")
                storage.dequeue()

        threads = [threading.Thread(target=put_and_take) for _ in range(callers)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        return callers * items

    return work


def dbos(directory: Path) -> Work:
    """Run single-step workflows through a DBOS queue on SQLite."""
    from dbos import DBOS

    DBOS(
        config={"name": "bench", "system_database_url": f"sqlite:///{directory / 'dbos.db'}", "run_admin_server": False}
    )

    @DBOS.step()
    def touch() -> str:
        return "i"

    @DBOS.workflow()
    def cycle() -> str:
        return touch()

    DBOS.launch()
    queue = DBOS.register_queue("bench", polling_interval_sec=0.01)

    def work(cycles: int) -> int:
        for handle in [queue.enqueue(cycle) for _ in range(cycles)]:
            handle.get_result()
        return cycles

    return work


def procrastinate(directory: Path) -> Work:
    """Defer a batch of no-op tasks, and run them 32 at a time. The file `url` contains the database URL."""
    from procrastinate import App, PsycopgConnector

    app, loop = App(connector=PsycopgConnector(conninfo=(directory / "url").read_text())), asyncio.new_event_loop()

    @app.task(name="touch")
    async def touch() -> str:
        return "i"

    loop.run_until_complete(app.open_async())
    loop.run_until_complete(app.schema_manager.apply_schema_async())

    def work(tasks: int) -> int:
        loop.run_until_complete(touch.batch_defer_async(*[{}] * tasks))
        loop.run_until_complete(app.run_worker_async(wait=False, concurrency=32, listen_notify=False))
        return tasks

    return work


def main(name: str, directory: str) -> None:
    work = {"huey": huey, "dbos": dbos, "procrastinate": procrastinate}[name](Path(directory))
    print(importlib.metadata.version(name), flush=True)
    for line in sys.stdin:
        print(work(*map(int, line.split())), flush=True)
    os._exit(0)  # their workers would keep the process alive


if __name__ == "__main__":
    main(*sys.argv[1:])
