"""Looks up presenters by kind.

Every `Presenter` subclass in this package is registered under its `kind`.
"""

from __future__ import annotations

from importlib import import_module
from pkgutil import iter_modules
from typing import Any

from rmctl.api.http import presenters
from rmctl.api.http.presenters.array import ArrayPresenter
from rmctl.api.http.presenters.base import Presenter
from rmctl.resources.kinds.job import Job
from rmctl.resources.resource import ManagedResource


def _discover() -> dict[str, type[Presenter[Any]]]:
    for module in iter_modules(presenters.__path__, f"{presenters.__name__}."):
        import_module(module.name)
    return {presenter.kind: presenter for presenter in Presenter.__subclasses__()}


PRESENTERS = _discover()


def presenter_class(kind: str) -> type[Presenter[Any]]:
    return PRESENTERS.get(kind, Presenter)


def present(resource: ManagedResource[Any, Any], now: float) -> Presenter[Any]:
    if isinstance(resource, Job) and resource.spec.tasks is not None:
        return ArrayPresenter(resource, now)
    return presenter_class(resource.ref.kind)(resource, now)
