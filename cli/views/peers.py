"""The addresses that jobs use: those of a job, and the jobs that use its own."""

from __future__ import annotations

from collections.abc import Iterable

from rmctl.cli.views.wire import Document, spec, status
from rmctl.resources.names import people

OWN = "its own node"


def used_jobs(job: Document) -> list[tuple[str, ...]]:
    """Each job whose address this one uses, with its address and node."""
    if job.get("kind") != "job":
        return []
    rows = []
    for key, places in (spec(job).get("peers") or {}).items():
        rows += [(str(one.get("job")), _address(one), str(one.get("node") or OWN)) for one in places]
        if not places:
            rows.append((key.partition(".")[0], "no address yet", ""))
    return list(dict.fromkeys(rows))


def _address(place: Document) -> str:
    port = "" if place.get("port") is None else f":{place['port']}"
    return f"{'-' if str(place.get('address')).startswith('$') else place.get('address')}{port}"


def users_of(job: Document, others: Iterable[Document]) -> list[str]:
    """The jobs that use the address of this one."""
    name = people(str(job["metadata"]["name"]))
    return [
        people(str(other["metadata"]["name"]))
        for other in others
        if any(
            place.get("job") == name and place.get("node")
            for places in (spec(other).get("peers") or {}).values()
            for place in places
        )
    ]


def member_counts(bundle: Document) -> str:
    """`4 of 5 web ready`"""
    counts = (status(bundle).get("members") or {}).items()
    return ", ".join(f"{one.get('ready', 0)} of {one.get('wanted', 0)} {name} ready" for name, one in counts)
