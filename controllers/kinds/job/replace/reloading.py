"""Reloads a running job's configuration: writes its changed files, then sends its reload signal."""

from __future__ import annotations

from collections.abc import Mapping

from rmctl.controllers.kinds.job.core import effects, instances, kept_spec, messages, ready_lists
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.instances import InstanceId, Running
from rmctl.controllers.kinds.job.gate import permits
from rmctl.controllers.workloads.disruption.policy import Request, Wait
from rmctl.resources.canonical_json import Document, without
from rmctl.resources.kinds.job import JobSpec
from rmctl.resources.kinds.job_fields.files import JobFile
from rmctl.resources.records.effect import CANCELLED, EffectRecord
from rmctl.resources.records.event import Event

NO_FILES: Document = {}
VALUES_KEY = ""
"""The key under which `contents` stores the substitution values."""
WRITING = "the new files are being written"
SETTLE_SECONDS = 2.0
"""Minimum time that a job must stay ready after the signal for a reload to count as successful."""
REPORT_SECONDS = 1.0
"""Time allowed for an agent to report a failed probe."""


def hold(builder: DecisionBuilder) -> DecisionBuilder:
    """Defer a reload that is being held, even without an instance, so that a restart uses the old files."""
    if builder.view.kept is None or not kept_spec.is_reload_held(builder):
        return builder
    verdict = permits.check(builder, Request("reload"))
    if not isinstance(verdict, Wait):  # a forced drain overrides the protection
        return builder
    return permits.wait(builder, "reload", verdict)


def advance(builder: DecisionBuilder) -> DecisionBuilder:
    """Send changed files to a ready instance, and signal it to reload.

    Only one write is in flight at a time, so that old contents never overwrite new ones. A change that affects only
    addresses needs no disruption permit, because jobs that list each other would otherwise deadlock.
    """
    job = builder.job
    spec = builder.job.spec
    state = builder.wanted_state
    deferred = builder.status.deferred
    if spec.reload_signal is None or not spec.active:
        return builder
    if deferred is not None and deferred.cause != "move" and (builder.stored is None or builder.is_about_to_update):
        return builder
    if not isinstance(state, Running) or state.row.state != "ready":
        return builder
    instance = instances.parse_id(builder.wanted)
    files = contents(spec.files, effects.filled_values(spec))
    key = f"{instance.files_key_prefix}{job.generation}{'' if builder.stored is None else ready_lists.KEPT_SUFFIX}"
    writes = ready_lists.writes_to(builder, builder.wanted)
    latest = next((write for write in writes if not ready_lists.is_list_write(write)), None)
    if latest is not None and _writes_current_files(latest, key, files):
        return _track_write(builder, latest)
    if latest is not None and not latest.final:
        waiting = builder.deferring("reload", "Reloading", "an earlier change is being written")
        return waiting.adding(cancel=() if latest.cancelled else (latest.key,))
    sent, certain = _last_sent(builder, instance)
    if certain and sent == files:
        return builder
    if without(sent, VALUES_KEY) != without(files, VALUES_KEY) or spec.runs_to_completion:
        outcome = permits.acquire(builder, Request("reload"))
        builder = outcome.builder
        if isinstance(outcome, permits.Deferred):
            return builder
    if any(not write.final for write in writes):
        return builder.deferring("reload", "Reloading", "a ready list is being written")
    write = effects.write_files(job, instance, state.row.node, key)
    return builder.adding(effects=(write,)).deferring("reload", "Reloading", WRITING)


def _writes_current_files(write: EffectRecord, key: str, files: Document) -> bool:
    """Return True if the write contains the job's current files, ignoring cancelled writes of older generations."""
    return write.key == key or (write.code != CANCELLED and _files_in(write) == files)


def _track_write(builder: DecisionBuilder, write: EffectRecord) -> DecisionBuilder:
    """Report the write's progress, and hold the permit until the job has proved stable after the reload signal."""
    if write.state == "rejected":
        return builder.deferring("reload", "FilesRefused", messages.files_refused(builder.job, write.error))
    if write.state != "applied":
        return builder.deferring("reload", "Reloading", write.error or WRITING)
    signal = f"SIG{write.request['signal']}"
    if write.generation > builder.status.files_generation:
        event = Event("FilesWritten", f"received its updated files and {signal} on {write.target}")
        builder = builder.with_status(files_generation=write.generation).adding(events=(event,))
    permit = builder.status.disruption
    settles_at = (write.completed_at or write.created_at) + _settle_seconds(builder.job.spec)
    if permit is None or permit.cause != "reload" or builder.now >= settles_at:
        return builder
    return builder.deferring("reload", "Reloading", f"checking that it stays ready after {signal}").requeue_at(
        settles_at
    )


def _settle_seconds(spec: JobSpec) -> float:
    """Return a delay that is long enough for the readiness probe to detect a failure."""
    probe = spec.readiness
    return max(SETTLE_SECONDS, 0.0 if probe is None else probe.period_seconds * probe.failures + REPORT_SECONDS)


def contents(files: Mapping[str, JobFile], filled: Document = NO_FILES) -> Document:
    """Return a value for comparing file contents. `filled` holds the values substituted into the files."""
    return {path: file.content for path, file in files.items()} | ({VALUES_KEY: filled} if filled else {})


def changed_files(old: JobSpec, new: JobSpec) -> tuple[str, ...]:
    """Return the paths of the files that were changed, added or removed."""
    before = contents(old.files)
    after = contents(new.files)
    return tuple(path for path in {**before, **after} if before.get(path) != after.get(path))


def _files_in(record: EffectRecord) -> Document:
    """Return the file contents in a start or write request."""
    request = record.request
    files: Document = request.get("spec", request).get("files", {})
    filled: Document = {name: request[name] for name in ("values", "each") if name in request}
    return contents({path: JobFile.model_validate(file) for path, file in files.items()}, filled)


def _last_sent(builder: DecisionBuilder, instance: InstanceId) -> tuple[Document, bool]:
    """Return the files last sent to the instance, and whether the instance is known to have them.

    That is uncertain after an unconfirmed write, because a write can fail midway.
    """
    for write in ready_lists.writes_to(builder, str(instance)):
        if write.state == "applied" or (write.attempts and not ready_lists.is_list_write(write)):
            return _files_in(write), write.state == "applied"
    start = instances.start_of(builder.view, str(instance))
    if start is None:
        return NO_FILES, False
    files = _files_in(start)
    return files, not (files and ready_lists.ADOPTED in start.request)
