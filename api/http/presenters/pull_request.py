"""Presenter for pull requests, a custom kind that ships with rmctl."""

from __future__ import annotations

from rmctl.api.http.presenters.base import Presenter
from rmctl.resources.kinds.custom import Defined


class PullRequestPresenter(Presenter[Defined]):
    kind = "pull-request"

    def has_subject(self) -> bool:
        return self.ready.reason not in ("Merged", "Merging")
