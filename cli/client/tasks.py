"""Fetches the tasks of an array."""

from __future__ import annotations

from collections.abc import Iterator

from rmctl.cli.client import paths
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target
from rmctl.cli.views.wire import Document, metadata


def task_pages(session: Session, job: Target, state: str = "", *, page_size: int = 500) -> Iterator[Document]:
    """Yield each page of the array's tasks, optionally only of those in one state."""
    path, query = f"{paths.item(job, session.project)}/tasks", {"state": state, "limit": str(page_size)}
    while True:
        page = session.client.get(path, query)
        yield page
        if not (token := metadata(page).get("continue")):
            return
        query["continue"] = token


def describe_result(task: Document) -> str:
    """Return how a task ended. A task that could not be started has no output, so its result includes the cause."""
    reason = task.get("reason") if task.get("cause") == "exited" else None
    return f"{task['result']}: {reason}" if reason else str(task["result"])
