"""The rule for data that no manifest declares: host directories, an image's `VOLUME` paths, and changed files.

Only a node can tell that a job has such data. Once it has reported some, the data ties the job to the node, as a volume
does, unless the job is meant to move or to end.
"""

from __future__ import annotations

from typing import NamedTuple

from rmctl.resources.job_classes import declares_finite
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import JobSpec
from rmctl.resources.persistence import Persistence, keeps_by_default, persistence_of


class DataRule(NamedTuple):
    """What becomes of a job's undeclared data."""

    keeps_image_volumes: bool = False
    """Whether its image's `VOLUME` paths outlive an instance."""
    kept_files: tuple[str, ...] = ()
    """The mounted files whose changes outlive an instance."""
    ties: bool = False
    """Whether such data, or a host directory, ties the job to a node that is not a launched instance."""


NO_RULE = DataRule()


def rule_for(spec: JobSpec, bundle: Bundle | None) -> DataRule:
    is_service = not (declares_finite(spec) or spec.node_service or spec.drill)
    if spec.image is None or bundle is None or not is_service or spec.migration_strategy != "stopThenStart":
        return DataRule(spec.keeps_image_volumes)
    is_meant_to_move = bundle.spec.replica_count > 1 or spec.requirements.on_runtime_failure == "preferSpare"
    return DataRule(
        keeps_image_volumes=spec.keeps_image_volumes or keeps_by_default(bundle, spec),
        kept_files=_list_kept_files(spec, bundle),
        ties=persistence_of(bundle) is not Persistence.DECLINED and not is_meant_to_move,
    )


def _list_kept_files(spec: JobSpec, bundle: Bundle) -> tuple[str, ...]:
    """A reload overwrites a job's files. A blob is read-only unless its entry says otherwise, which the job omits."""
    if not spec.persistent_volumes or spec.reload_signal is not None:
        return ()
    sources = next((entry.files for entry in bundle.spec.jobs if entry.job_name == spec.entry), {})
    stated = {path for path, source in sources.items() if "read_only" in source.model_fields_set}
    writable_blobs = {path for path in stated if not sources[path].read_only}
    return tuple(
        path
        for path, file in spec.files.items()
        if path.startswith("/") and not (file.secret or file.read_only) and (not file.blob or path in writable_blobs)
    )
