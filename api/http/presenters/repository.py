"""Presenter for repositories, a custom kind that ships with rmctl."""

from __future__ import annotations

from collections.abc import Iterable

from rmctl.api.http.presenters.base import Presenter
from rmctl.api.http.presenters.report import Fact, Link, Row, Section, Url, truncated
from rmctl.resources.kinds.custom import Defined
from rmctl.resources.records.messages import shortened
from rmctl.resources.status.health import assess
from rmctl.store import resources
from rmctl.store.db.transaction import Tx

MAX_UNMANAGED_ROWS = 20
UNMANAGED = {
    "managedElsewhere": "is left to an existing pull-request resource",
    "overLimit": "is waiting for another pull request to finish",
}


class RepositoryPresenter(Presenter[Defined]):
    """Adds nothing to a project's own kind of this name."""

    kind = "repository"

    @property
    def is_shipped(self) -> bool:
        return {"queue", *UNMANAGED} <= self.resource.status.own.keys()

    def facts(self) -> Iterable[Fact]:
        if self.is_shipped:
            yield Fact("URL", Url(self.resource.document.get("url")), wide=True)
        yield from super().facts()

    def details(self, tx: Tx, /) -> Iterable[Section]:
        if not self.is_shipped:
            return
        status = self.resource.status.own
        children = {child.document.get("number"): child for child in resources.children(tx, self.resource.uid)}
        queue: list[Row] = []
        for position, child in enumerate(filter(None, map(children.get, status["queue"])), 1):
            title = shortened(child.status.own.get("title", ""))
            state = assess(child.ref.kind, child.status.conditions).message
            queue.append((str(position), Link(child.ref, child.key), title, state))
        yield Section("merge-queue", "Merge queue", tuple(queue))
        unmanaged = [(f"#{number}", why) for field, why in UNMANAGED.items() for number in status[field]]
        yield Section("unmanaged", "Not managed", truncated(unmanaged, MAX_UNMANAGED_ROWS))
