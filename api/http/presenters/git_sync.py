"""Presenter for Git syncs, a custom kind that ships with rmctl."""

from __future__ import annotations

from collections.abc import Iterable

from rmctl.api.http.presenters.base import Presenter
from rmctl.api.http.presenters.report import Fact, Url
from rmctl.resources.kinds.custom import Defined

SHORT_HASH_LENGTH = 7


class GitSyncPresenter(Presenter[Defined]):
    """Adds nothing to a project's own kind of this name, unless its status has the same fields."""

    kind = "git-sync"

    @property
    def commit(self) -> str:
        status = self.resource.status.own
        is_shipped = {"commit", "subject", "resources"} <= status.keys()
        return str(status["commit"])[:SHORT_HASH_LENGTH] if is_shipped else ""

    def detail(self) -> str:
        return f"at {self.commit}: {super().detail()}" if self.commit else super().detail()

    def facts(self) -> Iterable[Fact]:
        if self.commit:
            yield Fact("Commit", f"{self.commit} {self.resource.status.own['subject']}", wide=True)
            yield Fact("URL", Url(self.resource.document.get("url")), wide=True)
        yield from super().facts()
