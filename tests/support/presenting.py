"""Renders a wire-format resource's table row and status sentence as the server would."""

from __future__ import annotations

from rmctl.api.http.presenters.base import NO_TIERS, Tiers
from rmctl.api.http.presenters.report import Summary
from rmctl.api.http.summary import presenter_of
from rmctl.resources.canonical_json import Document


def summarize(document: Document, *, now: float = 0.0, tiers: Tiers = NO_TIERS) -> Summary:
    return presenter_of(document, now).summary(tiers)


def sentence(document: Document, *, now: float) -> str:
    return presenter_of(document, now).headline()
