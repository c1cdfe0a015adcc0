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
