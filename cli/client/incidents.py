"""Fetches the root causes of listed problems."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from rmctl.cli.client import paths
from rmctl.cli.client.session import Session
from rmctl.cli.views.summary import Summary
from rmctl.cli.views.wire import metadata, namespace


class Explained(NamedTuple):
    """Problems in order of harm, each root before its effects. There is one sentence per root cause."""

    summaries: list[Summary]
    sentences: Sequence[str] = ()
    step: str = ""


def explain_problems(session: Session, summaries: list[Summary]) -> Explained:
    incidents = session.client.get(paths.INCIDENTS)["items"]
    remaining = {
        (summary.document["kind"], metadata(summary.document).get("name"), namespace(summary.document)): summary
        for summary in summaries
    }
    ordered: list[Summary] = []
    relevant = []
    for incident in incidents:
        keys = ((each["kind"], each["name"], each["project"]) for each in (*incident["roots"], *incident["effects"]))
        if listed := [remaining.pop(key) for key in keys if key in remaining]:
            ordered += listed
            relevant.append(incident)
    sentences = [incident["sentence"] for incident in relevant]
    return Explained([*ordered, *remaining.values()], sentences, relevant[0]["next"] if relevant else "")
