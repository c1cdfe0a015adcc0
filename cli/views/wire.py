"""Access to documents in wire form that tolerates the missing fields of another server version."""

from __future__ import annotations

from typing import Any, NamedTuple

from rmctl.resources import deletion
from rmctl.resources.durations import format_age
from rmctl.resources.instants import instant, utc_time
from rmctl.resources.names import shown
from rmctl.resources.records.messages import on_one_line

Document = dict[str, Any]


class World(NamedTuple):
    """`now` in unix seconds."""

    now: float

    def since(self, text: object) -> float | None:
        """Seconds since an instant in wire form, None if it is not one."""
        at = moment(text)
        return None if at is None else self.now - at

    def age(self, text: object) -> str:
        """The AGE cell for an instant in wire form; a dash if it is not one."""
        seconds = self.since(text)
        return "-" if seconds is None else format_age(seconds)


class Ready(NamedTuple):
    """The Ready condition for display: Unknown while the status is behind the spec."""

    status: str = "Unknown"
    reason: str = "-"
    message: str = ""


def spec(document: Document) -> Document:
    return _mapping(document, "spec")


def status(document: Document) -> Document:
    return _mapping(document, "status")


def metadata(document: Document) -> Document:
    return _mapping(document, "metadata")


def _mapping(document: Document, key: str) -> Document:
    found = document.get(key)
    return found if isinstance(found, dict) else {}


def name(document: Document) -> str:
    return str(metadata(document).get("name", ""))


def namespace(document: Document) -> str:
    return str(metadata(document).get("namespace", ""))


def project_and_name(document: Document) -> tuple[str, str]:
    """The order of lists."""
    return namespace(document), name(document)


def title(document: Document) -> str:
    """`kind/name` as commands take it."""
    return shown(str(document.get("kind", "")), str(metadata(document).get("key") or name(document)))


def subject(record: Document) -> str:
    """`kind/name` of the resource that an event, an effect or a run belongs to."""
    return shown(str(record.get("kind", "")), str(record.get("resourceKey") or record.get("name", "")))


def moment(text: object) -> float | None:
    """Unix seconds of an instant in wire form, None if it is not one."""
    try:
        return instant(text)
    except ValueError:
        return None


def time_of_day(text: object) -> str:
    """In UTC, with Z; empty if `text` is not an instant."""
    at = moment(text)
    return "" if at is None else utc_time(at)


def conditions(document: Document) -> list[Document]:
    found = status(document).get("conditions")
    return [condition for condition in found if isinstance(condition, dict)] if isinstance(found, list) else []


def condition(document: Document, kind: str) -> Document:
    """Empty if the resource has no condition of that type."""
    return next((found for found in conditions(document) if found.get("type") == kind), {})


def holds(document: Document, kind: str) -> bool:
    return condition(document, kind).get("status") == "True"


def is_behind(document: Document) -> bool:
    """Whether the status is about an older spec."""
    generation = metadata(document).get("generation", 0)
    observed = status(document).get("observedGeneration", 0)
    return isinstance(generation, int) and isinstance(observed, int) and observed < generation


def ready(document: Document) -> Ready:
    found = condition(document, "Ready")
    reason, message = str(found.get("reason") or "-"), on_one_line(str(found.get("message") or ""))
    if metadata(document).get("deletionTimestamp") is not None:
        return Ready("False", "Deleting", message if reason in deletion.CAUSES else "")
    if not found or is_behind(document):
        return Ready()
    return Ready(str(found.get("status", "Unknown")), reason, message)


def blocker(job: Document) -> Document:
    """Empty if nothing blocks the job, or if the server is too old to report it."""
    return _mapping(status(job), "blocker")


def integer(value: object) -> int:
    """0 for anything else."""
    return value if isinstance(value, int) and not isinstance(value, bool) else 0
