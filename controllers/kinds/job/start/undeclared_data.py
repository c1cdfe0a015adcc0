"""Pins a job to the node that has reported data outside its named volumes."""

from __future__ import annotations

from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.instances import start_of
from rmctl.controllers.kinds.job.start import image_volumes
from rmctl.resources.kinds.job import Move
from rmctl.resources.kinds.job_fields.undeclared_data import UndeclaredData
from rmctl.resources.model import updated
from rmctl.resources.names import job_display_name
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.image_volumes import report_key


def track(builder: DecisionBuilder) -> DecisionBuilder:
    """Record the data, and pin the job unless its volumes or its replica's already decide where it runs."""
    spec = builder.job.spec
    before = builder.status.undeclared_data or builder.view.former_data
    if before is None and not builder.view.data_rule.ties:
        return builder
    data = _observe(builder, before)
    if data is None and before is None:
        return builder
    builder = builder.with_status(undeclared_data=data)
    if spec.keeps_data or spec.data_node is not None:
        return builder
    return builder.with_status(data_node=None if data is None else _find_pin(builder, data))


def _observe(builder: DecisionBuilder, before: UndeclaredData | None) -> UndeclaredData | None:
    """A path stays on record until it is reported as empty, because a reconnected node reports nothing at first."""
    view = builder.view
    row = _find_last_started(builder)
    arrival = _find_arrival(builder)
    if arrival is not None and before is not None and not before.directories:
        before = updated(before, node=arrival)
        row = row if row is not None and row.node == arrival else None
    if row is not None and (before is None or before.node != row.node):
        before = UndeclaredData(node=row.node)
    if before is None or not view.data_rule.ties:
        return None
    node = view.node(before.node)
    # A cloud instance ties no job, except while data that was moved there is waiting for its job.
    if (node.is_launched and node.name != arrival) or (node.abandoned and node.name in view.nodes):
        return None
    data = before if row is None else _with_report(builder, before, row)
    writable = builder.job.spec.writable_directories
    directories = tuple(directory for directory in data.directories if directory in writable)
    paths = data.paths if view.data_rule.keeps_image_volumes else ()
    return updated(data, directories=directories, paths=paths) if directories or paths else None


def _find_last_started(builder: DecisionBuilder) -> Instance | None:
    rows = filter(None, (builder.view.instance(allocation.instance) for allocation in builder.view.allocations))
    started = [row for row in rows if row.started_at is not None and row.state != "prepared"]
    return max(started, key=lambda row: (row.id == builder.wanted, row.started_at), default=None)


def _find_arrival(builder: DecisionBuilder) -> str | None:
    """Return the node to which an operation has taken the job's data."""
    placed = (volume for volume in image_volumes.list_own(builder.job, builder.view) if volume.was_placed)
    return next(filter(None, (volume.awaits_job_on for volume in placed)), None)


def _with_report(builder: DecisionBuilder, data: UndeclaredData, row: Instance) -> UndeclaredData:
    job = builder.job
    reported = builder.view.node(row.node).has_data

    def has_data(path: str, was_recorded: bool) -> bool:
        return reported.get(report_key(job.project, job.name, path), was_recorded)

    kept = (*builder.status.image_volumes, *row.image_volumes) if keeps_image_volumes(builder, row) else ()
    candidates = sorted({*kept, *builder.view.data_rule.kept_files})
    data = updated(data, paths=tuple(path for path in candidates if has_data(path, path in data.paths)))
    if builder.outdated or job.spec.container is None:  # the report is about the instance's mounts
        return data
    mounts = job.spec.container.volumes.items()
    directories = {source for path, source in mounts if has_data(path, source in data.directories)}
    return updated(data, directories=tuple(sorted(directories)))


def keeps_image_volumes(builder: DecisionBuilder, row: Instance) -> bool:
    """The bundle's default applies from an instance's start, so an older instance may lack it."""
    start = start_of(builder.view, row.id)
    if builder.job.spec.keeps_image_volumes or start is None:
        return builder.job.keeps_image_volumes
    return bool(start.request.get("keepImageVolumes"))


def _find_pin(builder: DecisionBuilder, data: UndeclaredData) -> str | None:
    """A `VOLUME` is often a cache, so a job does not wait for it. A directory's data is moved by hand, with `node`."""
    view = builder.view
    if any(volume.node != data.node and volume.image_job is None for volume in view.neighbor_volumes):
        return None  # the job has to follow a co-located job's restored volume
    if data.directories:
        return data.node if builder.job.spec.node in (None, data.node) else None
    return None if view.node(data.node).lost else data.node


def describe_left_behind(builder: DecisionBuilder, move: Move) -> str | None:
    """Return why a move must not go on. Some programs write their files only when they are told to stop."""
    data = builder.status.undeclared_data
    if data is not None and builder.status.data_node == data.node == move.source_node:
        return f"it is {data.describe_pin()}"
    jobs = (job for job in builder.view.sibling_jobs if builder.job.spec.is_colocated_with(job.spec))
    pinned = next((job for job in jobs if job.status.undeclared_data and job.data_node == move.source_node), None)
    return None if pinned is None else f"{job_display_name(pinned.name)} has data on {move.source_node}"
