"""Presenter for templates."""

from __future__ import annotations

from rmctl.api.http.presenters.base import Presenter
from rmctl.resources.kinds.template import Template


class TemplatePresenter(Presenter[Template]):
    kind = "template"

    def has_subject(self) -> bool:
        return self.is_stalled
