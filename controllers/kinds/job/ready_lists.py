"""Keeps a running instance's ready lists up to date, and records which addresses the instance may be using.

A ready list is a file that lists the addresses of an entry's ready jobs. A list write resends the instance's existing
files with only those addresses changed. It therefore needs no disruption permit, leaves the job Ready, and is sent even
while an update or reload is deferred. See `delisting` for how a listed job waits before it stops.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from rmctl.controllers.kinds.job import instances, messages
from rmctl.controllers.kinds.job.decision import DecisionBuilder
from rmctl.controllers.kinds.job.instances import Running
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.job import JobSpec
from rmctl.resources.kinds.job_references import READY, Place
from rmctl.resources.names import Ref, job_key
from rmctl.resources.records.effect import CANCELLED, Effect, EffectRecord

WRITE = "WriteFiles"
KEY_PREFIX = "lists/"
FIELD = "readyLists"
"""The field of a start or write request that holds each ready list's addresses, keyed by entry."""


def follow(builder: DecisionBuilder) -> DecisionBuilder:
    """Send changed ready lists to the desired instance and signal it to reload, provided that it has become ready."""
    if not builder.status.ready_lists and not any(file.ready for file in builder.job.spec.files.values()):
        return builder
    state = builder.wanted_state
    if builder.job.deleting or not isinstance(state, Running) or state.row.state != "ready":
        return _record(builder, ())
    sent = _possibly_in_use(builder)
    if sent and not any(effect.kind == WRITE for effect in builder.effects):
        builder = _report_error(_write(builder, sent), sent[0])
    new_writes = (effect.request for effect in builder.effects if effect.kind == WRITE)
    return _record(builder, [*new_writes, *(record.request for record in sent)])


def request_fields(spec: JobSpec) -> Document:
    """Return the request fields that carry the job's ready lists, or an empty dict if it has none."""
    entries = sorted({file.each for file in spec.files.values() if file.ready and file.each is not None})
    return {FIELD: {entry: _current(spec, entry) for entry in entries}} if entries else {}


def _current(spec: JobSpec, entry: str) -> list[Document]:
    places = spec.peers.get(f"{entry}.{READY}", ())
    return [{"job": place.job, "address": place.address, "port": place.port} for place in places]


def is_list_write(record: EffectRecord) -> bool:
    return record.key.startswith(KEY_PREFIX)


def writes_to(builder: DecisionBuilder, instance: str) -> list[EffectRecord]:
    """Return the WriteFiles effects for an instance, newest first.

    Within one generation, an update of the ready lists is considered older than an update of the files.
    """
    records = (record for record in builder.view.effects.values() if record.kind == WRITE)
    writes = (record for record in records if record.request["instance"] == instance)
    return sorted(writes, key=lambda write: (write.generation, not is_list_write(write)), reverse=True)


def _possibly_in_use(builder: DecisionBuilder) -> list[EffectRecord]:
    """Return the effects whose files the desired instance may currently be using, newest first.

    These are the unconfirmed writes, followed by the last confirmed write or, if there is none, the start command.
    """
    sent: list[EffectRecord] = []
    for write in writes_to(builder, builder.wanted):
        if write.state == "applied":
            return [*sent, write]
        if write.attempts or not write.final:
            sent.append(write)
    start = instances.start_of(builder.view, builder.wanted)
    return [] if start is None else [*sent, start]


def _write(builder: DecisionBuilder, sent: Sequence[EffectRecord]) -> DecisionBuilder:
    """Send the ready lists if they have changed, with one write in flight at a time and at most one per generation."""
    job, base = builder.job, sent[-1]
    lists = {entry: _current(job.spec, entry) or old for entry, old in base.request.get(FIELD, {}).items()}
    if not lists or all(record.request.get(FIELD) == lists for record in sent):
        return builder
    if any(not write.final or write.generation == job.generation for write in writes_to(builder, builder.wanted)):
        return builder
    instance, request = instances.parse_id(builder.wanted), base.request
    key = f"{KEY_PREFIX}{instance.generation}/{instance.attempt}/{job.generation}"
    copied_fields = ("project", "job", "jobUid", "instance", "values", "each", "runTime")
    repeated = {name: request[name] for name in copied_fields if name in request} | {
        "files": request.get("spec", request)["files"],
        "signal": request["spec"]["reloadSignal"] if "spec" in request else request["signal"],
    }
    return builder.adding(effects=(Effect(WRITE, key, base.provider, repeated | {FIELD: lists}, target=base.target),))


def _report_error(builder: DecisionBuilder, latest: EffectRecord) -> DecisionBuilder:
    failing = is_list_write(latest) and latest.state != "applied" and latest.code != CANCELLED
    if not failing or not latest.error or builder.status.deferred is not None:
        return builder
    if latest.state != "rejected":
        return builder.deferring("reload", "Reloading", latest.error)
    return builder.deferring("reload", "FilesRefused", messages.files_refused(builder.job, latest.error))


def _record(builder: DecisionBuilder, requests: Iterable[Document]) -> DecisionBuilder:
    """Record the addresses in these requests in `status.readyLists`.

    Jobs whose addresses are no longer listed are enqueued, since they may be waiting for that in order to stop.
    """
    lists: dict[str, tuple[Place, ...]] = {}
    for request in requests:
        for entry, places in request.get(FIELD, {}).items():
            lists[entry] = tuple(dict.fromkeys((*lists.get(entry, ()), *map(Place.model_validate, places))))
    before = builder.status.ready_lists
    if lists == before:
        return builder
    removed = (place for entry, places in before.items() for place in places if place not in lists.get(entry, ()))
    keys = (job_key(place.job) for place in removed)
    refs = (Ref("job", key.wire, builder.job.project) for key in keys if key is not None)
    return builder.with_status(ready_lists=lists).adding(enqueue=tuple(ref for ref in refs if ref != builder.job.ref))
