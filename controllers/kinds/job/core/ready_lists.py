"""Keeps a running instance's ready lists up to date, and records which addresses the instance may be using.

A ready list is a file that lists the addresses of an entry's ready jobs. A list write resends the instance's existing
files with only those addresses changed. It therefore needs no disruption permit, leaves the job Ready, and is sent even
while an update or reload is deferred. The replica's state and a proxy's routing table travel the same way. See
`delisting` for how a listed job waits before it stops.
"""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.controllers.fleet import new_routes
from rmctl.controllers.fleet.traffic import revisions_in, with_ports
from rmctl.controllers.kinds.job.core import instances, messages
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.instances import Running, StartSent
from rmctl.controllers.runtime.decision import ForgetEffects
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.failover import ReplicaState
from rmctl.resources.kinds.job import JobSpec
from rmctl.resources.kinds.job_fields.references import READY, Place
from rmctl.resources.names import Ref, job_key
from rmctl.resources.records.effect import CANCELLED, INVALID_SPEC, Effect, EffectRecord
from rmctl.resources.records.effect_kinds import WRITE_FILES
from rmctl.resources.substitution import REPLICA_STATE, REPLICA_TERM

KEY_PREFIX = "lists/"
KEPT_SUFFIX = "/kept"
"""Ends the key of a write of the kept spec's files, which the same generation's own files may follow."""
ADOPTED = "adopted"
"""Marks a start that was recorded after a restore. The files that its instance has now are unknown."""
FIELD = "readyLists"
"""The field of a start or write request that holds each ready list's addresses, keyed by entry."""
REPLICA = "replica"
TABLE = "table"


def send_changes(builder: DecisionBuilder) -> DecisionBuilder:
    """Send changed ready lists to the desired instance and signal it to reload, once it has become ready.

    An instance that is still starting is not signalled, but its lists are in use: it is about to serve with them.
    """
    spec = builder.job.spec
    state = builder.wanted_state
    has_lists = builder.status.ready_lists or any(file.ready for file in spec.files.values())
    if not (has_lists or spec.replica or spec.proxy):
        return builder
    if spec.proxy and builder.wanted_life == "presumedLost":
        return builder  # routes compare its last known revisions with theirs
    if builder.job.deleting or not isinstance(state, Running | StartSent):
        return _record(builder, ())
    sent = possibly_in_use(builder, builder.wanted)
    if not isinstance(state, Running) or state.row.state != "ready":
        is_stopping = isinstance(state, Running) and state.row.state == "stopping"
        return _record(builder, () if is_stopping or spec.proxy else [record.request for record in sent])
    if sent and not any(effect.kind == WRITE_FILES for effect in builder.effects):
        builder = _report_error(_write(builder, sent), sent[0])
    new_writes = (effect.request for effect in builder.effects if effect.kind == WRITE_FILES)
    return _record(builder, [*new_writes, *(record.request for record in sent)])


def request_fields(spec: JobSpec) -> Document:
    """Return the request fields that carry the job's ready lists and its replica's state, if its files use them."""
    entries = sorted({file.each for file in spec.files.values() if file.ready and file.each is not None})
    lists = {FIELD: {entry: _current(spec, entry) for entry in entries}} if entries else {}
    return lists | (_replica_field(spec) if any(file.replica for file in spec.files.values()) else {})


def _replica_field(spec: JobSpec) -> Document:
    replica = spec.replica or ReplicaState()
    return {REPLICA: {REPLICA_STATE: replica.state, REPLICA_TERM: str(replica.term)}}


def table_for_start(builder: DecisionBuilder) -> Document | None:
    """Return the current routing table or, if the proxy's checker has refused that, the last one that worked."""
    records = sorted(builder.view.effects.values(), key=lambda record: -record.created_at)
    tables = [(record.state, record.request[TABLE]) for record in records if TABLE in record.request]
    working = (table for state, table in tables if state == "applied" and table != builder.view.table)
    is_refused = any(
        record.code == INVALID_SPEC and record.request.get(TABLE) == builder.view.table for record in records
    )
    return next(working, builder.view.table) if is_refused else builder.view.table


def _current(spec: JobSpec, entry: str) -> list[Document]:
    places = spec.peers.get(f"{entry}.{READY}", ())
    return [{"job": place.job, "address": place.address, "port": place.port} for place in places]


def is_list_write(record: EffectRecord) -> bool:
    return record.key.startswith(KEY_PREFIX)


def writes_to(builder: DecisionBuilder, instance: str) -> list[EffectRecord]:
    """Return the WriteFiles effects for an instance, newest first.

    Within one generation, an update of the ready lists is considered older than an update of the files.
    """
    records = (record for record in builder.view.effects.values() if record.kind == WRITE_FILES)
    writes = (record for record in records if record.request["instance"] == instance)
    return sorted(writes, key=lambda write: (write.generation, not is_list_write(write), _number(write)), reverse=True)


def _number(write: EffectRecord) -> int:
    return -1 if write.key.endswith(KEPT_SUFFIX) else int(write.request.get("number", 0))


def possibly_in_use(builder: DecisionBuilder, instance: str) -> list[EffectRecord]:
    """Return the effects whose files an instance may currently be using, newest first.

    These are the unconfirmed writes, followed by the last confirmed write or, if there is none, the start command.
    """
    sent: list[EffectRecord] = []
    for write in writes_to(builder, instance):
        if write.state == "applied":
            return [*sent, write]
        if write.attempts or not write.final:
            sent.append(write)
    start = instances.start_of(builder.view, instance)
    return [] if start is None else [*sent, start]


def _write(builder: DecisionBuilder, sent: Sequence[EffectRecord]) -> DecisionBuilder:
    """Send what has changed, with one write in flight at a time. Only a table can change within one generation."""
    job = builder.job
    base = sent[-1]
    table = builder.view.table
    request = base.request
    writes = writes_to(builder, builder.wanted)
    if table and TABLE in request and table["ports"] != request[TABLE]["ports"]:
        table = with_ports(table, request[TABLE]["ports"])  # the new ports are reserved only for the next instance
    lists = {entry: _current(job.spec, entry) or old for entry, old in request.get(FIELD, {}).items()}
    fields = {FIELD: lists, TABLE: table, **_replica_field(job.spec)}
    fields = {name: value for name, value in fields.items() if name in request}
    is_sent = all(record.request.get(name) == value for record in sent for name, value in fields.items())
    if is_sent and not (fields and ADOPTED in request):
        return builder
    if any(not write.final for write in writes):
        return builder
    if _has_been_tried(writes, table, job.generation):
        return builder
    due_at = base.created_at + new_routes.MAX_WAIT_SECONDS
    has_recent_table = TABLE in request and len(sent) == 1 and base.created_at <= builder.now < due_at
    if table and has_recent_table and new_routes.can_wait(request[TABLE], table, builder.view.new_routes):
        return builder.requeue_at(due_at)
    instance = instances.parse_id(builder.wanted)
    key = f"{KEY_PREFIX}{instance.generation}/{instance.attempt}/{job.generation}"
    if table:
        fields["number"] = max(map(_number, writes), default=0) + 1
        key += f"/{fields['number']}"
        builder = builder.adding(changes=(ForgetEffects(tuple(write for write in writes if write not in sent)),))
    copied_fields = ("project", "job", "jobUid", "instance", "values", "each", "runTime")
    repeated = {name: request[name] for name in copied_fields if name in request} | {
        "files": request.get("spec", request).get("files", {}),
        "signal": request["spec"].get("reloadSignal") if "spec" in request else request["signal"],
    }
    return builder.adding(effects=(Effect(WRITE_FILES, key, base.provider, repeated | fields, target=base.target),))


def _has_been_tried(writes: Sequence[EffectRecord], table: Document | None, generation: int) -> bool:
    """If new files were refused, the lists and the state that came with them are sent again with the old files."""
    if table:
        return bool(writes) and writes[0].request.get(TABLE) == table
    current = (write for write in writes if write.generation == generation)
    return any(is_list_write(write) or write.state == "applied" for write in current)


def _report_error(builder: DecisionBuilder, latest: EffectRecord) -> DecisionBuilder:
    failing = is_list_write(latest) and latest.state != "applied" and latest.code != CANCELLED
    if not failing or not latest.error or builder.status.deferred is not None:
        return builder
    if latest.state != "rejected":
        return builder.deferring("reload", "Reloading", latest.error)
    return builder.deferring("reload", "FilesRefused", messages.files_refused(builder.job, latest.error))


def _record(builder: DecisionBuilder, requests: Sequence[Document]) -> DecisionBuilder:
    """Record the addresses in these requests in `status.readyLists`, or what their tables agree on in `proxied`.

    Jobs whose addresses are no longer listed are enqueued, since they may be waiting for that in order to stop.
    """
    if builder.job.spec.proxy:
        first, *others = [revisions_in(request[TABLE]) for request in requests] or [{}]
        certain = {name: each for name, each in first.items() if all(other.get(name) == each for other in others)}
        return builder.with_status(proxied=certain)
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
