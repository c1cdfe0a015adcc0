"""What a bundle has said about the lifetime of its data."""

from __future__ import annotations

from enum import Enum, auto

from rmctl.resources.job_classes import JobClass, classify
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import JobSpec
from rmctl.resources.kinds.volume import Volume
from rmctl.resources.labels import OWNER_KIND_LABEL

GIT_SYNC = "git-sync"


class Persistence(Enum):
    STATED = auto()
    """The bundle has `persistentVolumes: true`."""
    DECLINED = auto()
    """The bundle has `persistentVolumes: false`, which is consent to losing its data."""
    DEFAULT = auto()
    """The bundle states neither, so the data of its services is kept."""
    TEMPORARY = auto()
    """The bundle states neither, and is meant to go away: it has `deleteAfterSeconds`, or a custom resource owns it."""


def persistence_of(bundle: Bundle) -> Persistence:
    stated = bundle.spec.persistent_volumes
    if stated is not None:
        return Persistence.STATED if stated else Persistence.DECLINED
    is_manifest = bundle.labels.get(OWNER_KIND_LABEL) in (None, GIT_SYNC)  # a sync applies what someone has written
    if is_manifest and bundle.spec.delete_after_seconds is None:
        return Persistence.DEFAULT
    return Persistence.TEMPORARY


def keeps_by_default(bundle: Bundle, job: JobSpec) -> bool:
    """Return True if the job's volumes are persistent although its bundle does not say so.

    Finite work is left out, since its volumes would keep a cloud instance for good. A step that is only awaited is not:
    another bundle's `after` must not decide whether data is kept. A job that is never restarted and serves nobody, such
    as a training, is left out too.
    """
    job_class = classify(job, awaited=())
    is_one_shot = job_class is JobClass.PLAIN and job.requirements.on_runtime_failure == "drop"
    return persistence_of(bundle) is Persistence.DEFAULT and job_class is not JobClass.FINITE and not is_one_shot


def will_persist(volume: Volume | None, bundle: Bundle, job: JobSpec) -> bool:
    """Return True if a volume of this job is persistent, or will be once it has been created and reconciled."""
    if persistence_of(bundle) is Persistence.STATED or (volume is not None and volume.is_persistent):
        return True
    if volume is not None and volume.status.has_data and volume.status.default_persistence is None:
        return False  # its first reconcile may find it exempt
    return keeps_by_default(bundle, job) and (volume is None or volume.status.default_persistence != "exempt")
