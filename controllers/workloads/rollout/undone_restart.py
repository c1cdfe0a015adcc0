"""Takes an undone restart back from the jobs that have already received it.

A job keeps the latest `restartedAt` that it has been given, so restoring the owner's field only spares the jobs that
the rollout has not reached.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import pairwise

from rmctl.controllers.workloads.expansion.bundle_jobs import run_fingerprint
from rmctl.controllers.workloads.rollout.cause import Trail
from rmctl.resources.canonical_json import Document, without
from rmctl.resources.instants import latest, rfc3339
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.model import updated
from rmctl.resources.records.image_pin import ImagePin
from rmctl.resources.values import changed


def rewound_jobs(trail: Trail | None, jobs: Iterable[tuple[Job, JobSpec]]) -> dict[str, Job]:
    """Return the jobs, by name, whose `restartedAt` has to go back, with the earlier time in their specs.

    `jobs` pairs each job with its desired spec. A job gets the time of its current run, so that it keeps running, if
    that run has the last good version and image, or must not be repeated. Any other job restarts.
    """
    undone_at = _undone_at(trail)
    if trail is None or undone_at is None:
        return {}
    good, rewound = trail.own[0].restarted_at, {}
    digests = {pin.entry: pin.digest for pin in restored_pins(trail)}
    for job, desired in jobs:
        spec, run = job.spec, job.status.restarted_at
        is_affected = spec.restarted_at is not None and (good or 0) < spec.restarted_at <= undone_at
        if not is_affected or not spec.active or spec.is_cron or spec.tasks is not None:
            continue
        same_run = updated(desired, restarted_at=run, node=spec.node)
        has_image = digests.get(spec.bundle if spec.node_service else spec.entry) in (None, job.status.image_digest)
        keeps_run = spec.runs_to_completion or (has_image and job.status.run_fingerprint == run_fingerprint(same_run))
        restarted_at = latest((run, good)) if keeps_run else good
        if restarted_at != spec.restarted_at:
            rewound[job.name] = changed(job, spec=updated(spec, restarted_at=restarted_at))
    return rewound


def restored_pins(trail: Trail | None) -> tuple[ImagePin, ...]:
    """Return the digests from before an undone restart."""
    if trail is None or _undone_at(trail) is None:
        return ()
    return tuple(pin for pin in trail.last_good.images if pin.digest is not None)


def _undone_at(trail: Trail | None) -> float | None:
    """Return the time up to which restarts have been undone, unless the owner has been restarted again."""
    if trail is None or trail.own[-1].restarted_at != trail.own[0].restarted_at:
        return None
    undos = [(old, new) for old, new in pairwise(trail.own) if new.is_undo and new.restarted_at != old.restarted_at]
    return latest(at for old, new in undos for at in (old.restarted_at, new.at))


def with_restart_time(document: Document, restarted_at: float | None) -> Document:
    return without(document, "restartedAt") | ({} if restarted_at is None else {"restartedAt": rfc3339(restarted_at)})


def with_rewound_jobs(documents: Mapping[str, Document], rewound: Mapping[str, Job]) -> dict[str, Document]:
    changes = {name: with_restart_time(documents[name], job.spec.restarted_at) for name, job in rewound.items()}
    return {**documents, **changes}
