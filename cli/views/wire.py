"""Accessors for wire documents, which tolerate fields that are missing in other server versions."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from rmctl.resources.durations import format_age
from rmctl.resources.instants import instant, utc_time
from rmctl.resources.names import display_ref

if TYPE_CHECKING:  # the reasons take a tenth of a short command's time to load
    from rmctl.resources.status.health import ResourceHealth

Document = dict[str, Any]


class ReferenceClock(NamedTuple):
    """A fixed current time, in Unix seconds, from which ages are computed."""

    now: float

    def since(self, text: object) -> float | None:
        """Return the seconds elapsed since a wire timestamp, or None if it is not a valid timestamp."""
        at = parse_timestamp(text)
        return None if at is None else self.now - at

    def age(self, text: object) -> str:
        """Format the AGE cell for a wire timestamp, or a dash if it is not a valid timestamp."""
        seconds = self.since(text)
        return "-" if seconds is None else format_age(seconds)


def spec(document: Document) -> Document:
    return _mapping(document, "spec")


def status(document: Document) -> Document:
    return _mapping(document, "status")


def metadata(document: Document) -> Document:
    return _mapping(document, "metadata")


def _mapping(document: Document, key: str) -> Document:
    value = document.get(key)
    return value if isinstance(value, dict) else {}


def name(document: Document) -> str:
    return str(metadata(document).get("name", ""))


def uid_of(document: Document) -> str:
    return str(metadata(document).get("uid", ""))


def namespace(document: Document) -> str:
    return str(metadata(document).get("namespace", ""))


def project_and_name(document: Document) -> tuple[str, str]:
    """The sort key for lists."""
    return namespace(document), name(document)


def title(document: Document) -> str:
    """Return `kind/name` in the form that commands accept."""
    return display_ref(str(document.get("kind", "")), str(metadata(document).get("key") or name(document)))


def subject(record: Document) -> str:
    """Return the `kind/name` of the resource that owns an event, effect or run."""
    return display_ref(str(record.get("kind", "")), str(record.get("resourceKey") or record.get("name", "")))


def parse_timestamp(text: object) -> float | None:
    """Parse a wire timestamp into Unix seconds, or return None if it is invalid."""
    try:
        return instant(text)
    except ValueError:
        return None


def time_of_day(text: object) -> str:
    """Format a timestamp's UTC time of day with a Z suffix, or return an empty string if it is invalid."""
    at = parse_timestamp(text)
    return "" if at is None else utc_time(at)


def conditions(document: Document) -> list[Document]:
    entries = status(document).get("conditions")
    return [condition for condition in entries if isinstance(condition, dict)] if isinstance(entries, list) else []


def condition(document: Document, kind: str) -> Document:
    """Return the condition of the given type, or an empty dict."""
    return next((entry for entry in conditions(document) if entry.get("type") == kind), {})


def is_condition_true(document: Document, kind: str) -> bool:
    return condition(document, kind).get("status") == "True"


def is_status_stale(document: Document) -> bool:
    """Return True if the status describes an older generation of the spec."""
    from rmctl.resources.status import health

    generation = metadata(document).get("generation", 0)
    observed = status(document).get("observedGeneration", 0)
    is_valid = isinstance(generation, int) and isinstance(observed, int)
    return is_valid and health.is_wire_outdated(generation, observed, conditions(document))


def ready(document: Document) -> ResourceHealth:
    """Return the verdict on the resource's health."""
    from rmctl.resources.status import health

    return health.assess(
        str(document.get("kind")),
        health.from_wire(conditions(document)),
        outdated=is_status_stale(document),
        deleting=metadata(document).get("deletionTimestamp") is not None,
        run=health.wire_run_state(status(document)),
    )


def job_entries(bundle: Document) -> dict[str, Document]:
    """Return a bundle's entries by job name."""
    return {entry["jobName"]: entry for entry in spec(bundle).get("jobs", ())}


def blocker(job: Document) -> Document:
    """Return the job's blocker, or an empty dict if there is none."""
    return _mapping(status(job), "blocker")


def owner_generation(job: Document) -> int:
    """Return the generation of the bundle or node service that the job's spec comes from, or 0 if it is unknown."""
    return integer(spec(job).get("heldGeneration") or spec(job).get("historyGeneration"))


def integer(value: object) -> int:
    """Return the value if it is an integer, otherwise 0."""
    return value if isinstance(value, int) and not isinstance(value, bool) else 0
