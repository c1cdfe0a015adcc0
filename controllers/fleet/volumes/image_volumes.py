"""Finds the volumes for the `VOLUME` paths of a job's image, and says which of that data a change leaves behind."""

from __future__ import annotations

import posixpath
from collections.abc import Iterable

from rmctl.controllers.runtime.reader import Reader
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.volume import Volume
from rmctl.resources.labels import BUNDLE_LABEL
from rmctl.resources.names import Ref
from rmctl.resources.records.image_volumes import is_below, mount_name, stored_name
from rmctl.resources.records.images import split_mode


def ref_of(job: Job, path: str) -> Ref:
    return Ref("volume", stored_name(job.name, mount_name(path)), job.project)


def list_in_bundle(bundle: str, project: str, reader: Reader) -> list[Volume]:
    return [volume for volume in reader.by_label(Volume, BUNDLE_LABEL, bundle, project) if volume.image_job]


def list_overlapping(job: Job) -> list[str]:
    """Return the paths below or above a named volume's mount point, whose data a user takes to be in that volume."""
    mounts = {} if job.spec.container is None else job.spec.container.volumes
    points = [point for point, source in mounts.items() if split_mode(source)[0] in job.spec.volumes]
    paths = job.status.image_volumes
    return [path for path in paths if any(is_below(path, point) or is_below(point, path) for point in points)]


def list_moving(job: Job, node: str | None, reader: Reader) -> dict[str, Volume]:
    """Return the volumes that move together with the job's named volumes on `node`, by path."""
    paths = list_overlapping(job) if job.spec.keeps_image_volumes else ()
    stored = {path: reader.by_name(Volume, ref_of(job, path).name, job.project) for path in paths}
    return {path: volume for path, volume in stored.items() if volume is not None and volume.node == node}


def describe_move(job: Job) -> str:
    """Say what the job leaves behind on its node, in words that follow its name. Empty if there is nothing."""
    moving = list_overlapping(job) if job.spec.keeps_image_volumes else ()
    return describe_left_behind(job, (path for path in job.status.image_volumes if path not in moving))


def describe_update(job: Job, desired: JobSpec | None, *, restarts: bool) -> str:
    """Like `describe_move`, for a new spec. None removes the job."""
    paths = job.status.image_volumes
    if desired is None or (restarts and not job.spec.keeps_image_volumes):
        return describe_left_behind(job, paths)
    if not (paths and job.spec.keeps_image_volumes):
        return ""
    points = set(map(posixpath.normpath, () if desired.container is None else desired.container.volumes))
    unmounted = (path for path in paths if path in points or not desired.keeps_image_volumes)
    places = " and ".join(f"{path} (kept as {ref_of(job, path)})" for path in unmounted)
    return places and f"will start without the data in its image's VOLUME {places}"


def describe_left_behind(job: Job, paths: Iterable[str]) -> str:
    """Say what happens to the data at these paths, in words that follow the job's name. Empty if there are none."""
    if job.spec.keeps_image_volumes:
        places = " and ".join(f"{path} (retired as {ref_of(job, path)})" for path in paths)
        return places and f"leaves behind the data in its image's VOLUME {places}"
    places = " and ".join(paths)
    return places and f"loses the data in its image's VOLUME {places}, which is not kept"
