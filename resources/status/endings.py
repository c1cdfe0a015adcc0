"""Whether and how a job has ended, for the server's models and for the client's documents alike."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

if TYPE_CHECKING:  # the CLI does not load the models
    from rmctl.resources.kinds.job import Job

ENDED_PHASES = ("completed", "dropped")
"""The phases of a job that does not run again by itself. For queries; code asks `ending_of`."""
How = Literal["succeeded", "expired", "exited", "failed", "cancelled"]


class Ending(NamedTuple):
    how: How
    """`expired`: it has reached its `endDateTime`. `exited`: it should keep serving, but has exited with code 0."""
    is_final: bool
    """False while a retry, or a changed spec or requeue that the job has yet to act on, may run it again."""

    @property
    def is_completed(self) -> bool:
        return self.how in ("succeeded", "expired")


def ending_of(job: Job | Mapping[str, Any]) -> Ending | None:
    """Return None unless the job has stopped, and will not start again by itself.

    A job that is still stopping after a cancellation has not ended, and neither has a cron job between two runs.
    """
    if not isinstance(job, Mapping) and job.status.phase not in ENDED_PHASES:
        return None
    facts = _read_document(job) if isinstance(job, Mapping) else _read_model(job)
    if facts.phase not in ENDED_PHASES:
        return None
    if facts.phase == "dropped":
        return Ending("cancelled" if facts.is_cancelled else "failed", facts.is_final)
    if facts.blocker == "Exited":
        return Ending("exited", facts.is_final)
    return Ending("expired" if facts.is_expired else "succeeded", facts.is_final)


def has_ended_for_good(job: Job | Mapping[str, Any]) -> bool:
    ending = ending_of(job)
    return ending is not None and ending.is_final


def has_completed(job: Job | Mapping[str, Any]) -> bool:
    ending = ending_of(job)
    return ending is not None and ending.is_completed


class _Facts(NamedTuple):
    phase: str
    blocker: str
    is_cancelled: bool
    is_expired: bool
    is_final: bool


def _read_model(job: Job) -> _Facts:
    status = job.status
    return _Facts(
        status.phase,
        "" if status.blocker is None else status.blocker.reason,
        is_cancelled=status.cancellation is not None,
        is_expired=status.ended,
        is_final=status.observed_generation >= job.generation and not (status.requests or job.is_retried),
    )


def _read_document(job: Mapping[str, Any]) -> _Facts:
    status, generation = job.get("status") or {}, (job.get("metadata") or {}).get("generation", 0)
    is_retried = status.get("retry") and (job.get("spec") or {}).get("active", True)
    return _Facts(
        status.get("phase", ""),
        (status.get("blocker") or {}).get("reason", ""),
        is_cancelled=bool(status.get("cancellation")),
        is_expired=bool(status.get("ended")),
        is_final=status.get("observedGeneration", 0) >= generation and not (status.get("requests") or is_retried),
    )
