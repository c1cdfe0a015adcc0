"""Data reported by agents: node facts, instances and log tails.

Only the agent API writes this data. Reconciles never do.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from itertools import cycle
from operator import attrgetter
from typing import Any

from sqlalchemy import Double, Row, bindparam, cast, delete, func, select, update
from sqlalchemy.dialects.sqlite import insert

from rmctl.resources.canonical_json import canonical
from rmctl.resources.devices import Device
from rmctl.resources.records.agent_report import Driver, Instance, Inventory, LogTail, Nic, NodeFacts
from rmctl.resources.records.floating import Rank
from rmctl.resources.values import changed
from rmctl.store import edge_reports
from rmctl.store.db import meta
from rmctl.store.db.cached_table import CachedTable
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import instances, log_tails, node_facts, node_samples, streams, volume_copies
from rmctl.store.db.transaction import Tx
from rmctl.store.notifications import NodeReported
from rmctl.store.parse_caches import parse_cache

KEEP_TAILS = 2
"""Log tails retained per job: those of the current and the previous attempt."""
KEEP_ENDED = 5
"""Finished instances retained per job."""
CACHED_INVENTORIES = 1024
CLOCK_SKEWS = f"{meta.CLUSTER_PREFIX}clock-skew/"
LOST_SECONDS, SILENT_SECONDS = "lostSeconds", "silentSeconds"
"""JSON keys for the timeouts agreed with the agent, which are stored in the inventory column."""
OPTIONAL_FACTS = (
    "epoch",
    "mismatch",
    "reports_copies",
    "pace_seconds",
    "steady_since",
    "hosts_without_backend",
    "image_files",
    "address_problem",
    "agent_address",
    "earlier_addresses",
    "stray_proxies",
)
"""Facts that are also stored in the inventory column, if they are set."""

_put_facts = insert(node_facts)
_upsert_facts = prepared(
    _put_facts.on_conflict_do_update(
        index_elements=["node"],
        set_={
            column: _put_facts.excluded[column]
            for column in ("boot_id", "inventory", "last_heartbeat", "report_seq", "connected")
        },
    )
)
_silent_timeout = cast(func.json_extract(node_facts.c.inventory, f"$.{SILENT_SECONDS}"), Double)
_silent_at = func.max(node_facts.c.last_heartbeat, bindparam("started")) + _silent_timeout
_fell_silent = prepared(
    select(node_facts.c.node)
    .where(
        node_facts.c.last_heartbeat <= bindparam("heard_before"),
        _silent_timeout > 0,
        _silent_at > bindparam("after"),
        _silent_at <= bindparam("until"),
    )
    .order_by(node_facts.c.node)
)
_update_facts = prepared(update(node_facts).where(node_facts.c.node == bindparam("b_node")))
_NODES = tuple(f"n{number}" for number in range(32))
_update_many_facts = prepared(update(node_facts).where(node_facts.c.node.in_([bindparam(name) for name in _NODES])))
_ordered = select(instances).order_by(instances.c.uid, instances.c.attempt, instances.c.id)
_instances = prepared(_ordered)
_instances_on = prepared(_ordered.where(instances.c.node == bindparam("n")))
_failed = prepared(
    _ordered.where(
        instances.c.state == "exited",
        instances.c.at > bindparam("since"),
        instances.c.code.is_distinct_from(0) | (instances.c.reason != ""),
    )
)
_early_exits = prepared(
    _ordered.where(
        instances.c.node == bindparam("n"),
        instances.c.state == "exited",
        instances.c.ready_at.is_(None),
        instances.c.reason == "",
        instances.c.ran_seconds < bindparam("within"),
        instances.c.at > bindparam("since"),
    )
)
_put_instance = insert(instances)
_upsert_instance = prepared(
    _put_instance.on_conflict_do_update(
        index_elements=["uid", "id"],
        set_={
            column.name: _put_instance.excluded[column.name]
            for column in instances.c
            if column.name not in ("uid", "id")
        },
    )
)
_drop_instances = prepared(delete(instances).where(instances.c.uid == bindparam("b_uid")), single_row=False)
_drop_instance = prepared(
    delete(instances).where(instances.c.uid == bindparam("b_uid"), instances.c.id == bindparam("b_id"))
)
_tails_of = select(log_tails).where(log_tails.c.uid == bindparam("u")).order_by(log_tails.c.at.desc())
_tails = prepared(_tails_of)
_tail_names = prepared(_tails_of.with_only_columns(log_tails.c.instance))
_drop_tail = prepared(
    delete(log_tails).where(log_tails.c.uid == bindparam("u"), log_tails.c.instance == bindparam("i"))
)
_drop_tails = prepared(delete(log_tails).where(log_tails.c.uid == bindparam("u")), single_row=False)
_put_tail = insert(log_tails)
_upsert_tail = prepared(
    _put_tail.on_conflict_do_update(
        index_elements=["uid", "instance"],
        set_={column: _put_tail.excluded[column] for column in ("attempt", "text", "truncated", "at")},
    )
)


def facts(tx: Tx, node: str) -> NodeFacts | None:
    return next(iter(FACTS.list(tx, node)), None)


def all_facts(tx: Tx) -> tuple[NodeFacts, ...]:
    return tuple(map(_read_facts, tx.execute(select(node_facts).order_by(node_facts.c.node))))


def facts_of(tx: Tx, names: Collection[str]) -> tuple[NodeFacts, ...]:
    return tuple(map(_read_facts, tx.execute(select(node_facts).where(node_facts.c.node.in_(sorted(names))))))


def put_facts(tx: Tx, facts: NodeFacts) -> None:
    inventory = {
        **vars(facts.inventory),
        **{name: [vars(item) for item in getattr(facts.inventory, name)] for name in ("devices", "drivers", "nics")},
        LOST_SECONDS: facts.lost_seconds,
        SILENT_SECONDS: facts.silent_seconds,
        **{name: value for name in OPTIONAL_FACTS if (value := getattr(facts, name))},
        **({"ranks": [vars(rank) for rank in facts.ranks]} if facts.ranks else {}),
    }
    tx.defer(
        _upsert_facts,
        {
            "node": facts.node,
            "boot_id": facts.boot_id,
            "inventory": canonical(inventory),
            "last_heartbeat": facts.last_heartbeat,
            "report_seq": facts.report_seq,
            "connected": int(facts.connected),
        },
    )
    tx.notify(NodeReported(facts))


def get_clock_skew(tx: Tx, node: str) -> int:
    """Return the seconds by which the node's clock is ahead of the server's, or 0 if it is not known to differ."""
    return int(meta.find(tx, CLOCK_SKEWS + node) or 0)


def list_clock_skews(tx: Tx) -> dict[str, int]:
    return {key.removeprefix(CLOCK_SKEWS): seconds for key, seconds in meta.list_by_prefix(tx, CLOCK_SKEWS).items()}


def put_clock_skew(tx: Tx, node: str, seconds: int) -> None:
    if seconds:
        meta.put(tx, CLOCK_SKEWS + node, seconds)
    else:
        meta.remove(tx, CLOCK_SKEWS + node)


def newly_silent(tx: Tx, *, after: float, until: float, started: float, min_timeout: float = 0.0) -> tuple[str, ...]:
    """Return the nodes that exceeded their own heartbeat timeout between `after` and `until`.

    A node's timeout is measured from its last heartbeat or from `started`, whichever is later. No node's is
    below `min_timeout`, which saves parsing the inventories of those that were heard more recently.
    """
    times = {"after": after, "until": until, "started": started, "heard_before": until - min_timeout + 1}
    rows = tx.execute(_fell_silent, times)
    return tuple(row.node for row in rows)


def heartbeat(tx: Tx, *names: str) -> None:
    """Record a heartbeat for each node at the server's current time. Adds no revision and enqueues nothing.

    Nodes share statements, because each execution hands the GIL to the event loop while the write lock is held.
    """
    groups = (names[first : first + len(_NODES)] for first in range(0, len(names), len(_NODES)))
    values = [dict(zip(_NODES, cycle(group)), last_heartbeat=tx.now, connected=1) for group in groups]
    if values:
        tx.write(_update_many_facts, values, scopes=[{"node": name} for name in names])


def assume_heartbeats(tx: Tx, at: float, *, except_on: Collection[str]) -> None:
    """For a copy of the store: treat the nodes as connected until the time `at`."""
    alive = node_facts.c.node.not_in(sorted(except_on))
    tx.write(update(node_facts).where(alive).values(last_heartbeat=at, connected=1))


def set_connected(tx: Tx, node: str, connected: bool) -> None:
    tx.write(_update_facts, {"b_node": node, "connected": int(connected)})


def restart_clocks(tx: Tx) -> None:
    """Restart all heartbeat timeouts at server startup, since no heartbeats could be received while it was down."""
    tx.write(update(node_facts).values(last_heartbeat=tx.now, connected=0))


def set_report_seq(tx: Tx, node: str, seq: int) -> None:
    values = {"b_node": node, "report_seq": seq}
    FACTS.update(tx, _update_facts, values, where=lambda _: True, change=lambda row: changed(row, report_seq=seq))


def drop_facts(tx: Tx, node: str) -> None:
    tx.write(delete(node_facts).where(node_facts.c.node == node))
    tx.write(delete(instances).where(instances.c.node == node))
    tx.write(delete(node_samples).where(node_samples.c.node == node))
    edge_reports.drop(tx, node)
    put_clock_skew(tx, node, 0)
    tx.write(delete(volume_copies).where(volume_copies.c.node == node))
    tx.write(delete(streams).where(streams.c.node == node))


def list_instances(tx: Tx, *, uid: str | None = None, node: str | None = None) -> tuple[Instance, ...]:
    """Return instances, optionally filtered by job UID or node, ordered by job UID, attempt and ID."""
    if uid is not None:
        matches = tuple(sorted(INSTANCES.list(tx, uid), key=attrgetter("attempt")))
    else:
        rows = tx.execute(_instances) if node is None else tx.execute(_instances_on, {"n": node})
        matches = tuple(map(_read_instance, rows))
    return matches if node is None else tuple(i for i in matches if i.node == node)


def find_instance(tx: Tx, uid: str, instance: str) -> Instance | None:
    """Look up an instance by bisection, because an array may have thousands."""
    return INSTANCES.search(INSTANCES.list(tx, uid), instance)


def list_failed(tx: Tx, since: float) -> tuple[Instance, ...]:
    """Return the instances that have ended since a Unix time, other than by a plain exit with code 0."""
    return tuple(map(_read_instance, tx.execute(_failed, {"since": since})))


def list_early_exits(tx: Tx, node: str, since: float, within: float) -> tuple[Instance, ...]:
    """Return the instances on a node that exited unprompted without ever becoming ready.

    Includes only instances that exited after the time `since`, and that ran for less than `within` seconds.
    """
    rows = tx.execute(_early_exits, {"n": node, "within": within, "since": since})
    return tuple(map(_read_instance, rows))


def put_instance(tx: Tx, instance: Instance, *, trim: bool = True, allocated: Collection[str] = ()) -> None:
    """Store an instance. If `trim` is False, the caller must ensure that `trim_instances` follows an exit."""
    values = {**instance.__dict__, "ports": canonical(list(instance.ports)), "ready": int(instance.ready)}
    values["image_volumes"] = canonical(list(instance.image_volumes)) if instance.image_volumes else None
    del values["cpu_seconds"], values["peak_memory_bytes"], values["cut_connections"], values["fallback_directory"]
    del values["listeners"]
    INSTANCES.put(tx, _upsert_instance, values, instance)
    if trim and not instance.alive:
        trim_instances(tx, instance.uid, allocated)


def drop_instances(tx: Tx, uid: str) -> None:
    """Delete the instances and log tails of a deleted job."""
    tx.defer(_drop_instances, {"b_uid": uid})
    tx.defer(_drop_tails, {"u": uid})


def put_log_tail(tx: Tx, tail: LogTail) -> None:
    """Store an instance's log tail, retaining only the job's two newest tails."""
    tx.write(
        _upsert_tail,
        {
            "uid": tail.uid,
            "instance": tail.instance,
            "attempt": tail.attempt,
            "text": tail.text,
            "truncated": int(tail.truncated),
            "at": tail.at,
        },
    )
    for old in tx.execute(_tail_names, {"u": tail.uid}).all()[KEEP_TAILS:]:
        tx.write(_drop_tail, {"u": tail.uid, "i": old.instance})


def list_log_tails(tx: Tx, uid: str) -> tuple[LogTail, ...]:
    """Return a job's log tails, newest first."""
    rows = tx.execute(_tails, {"u": uid})
    return tuple(
        LogTail(row.uid, row.instance, row.attempt, bytes(row.text), bool(row.truncated), row.at) for row in rows
    )


def trim_instances(tx: Tx, uid: str, allocated: Collection[str] = ()) -> None:
    """Delete all but the newest of a job's exited instances. This visits every instance of the job.

    The job has yet to act on the exits of the `allocated` instances, so they count as the newest. A node's clock may be
    behind, especially after a power cut.
    """
    ended = [i for i in list_instances(tx, uid=uid) if not i.alive]
    for instance in sorted(ended, key=lambda i: (i.id in allocated, i.at))[:-KEEP_ENDED]:
        INSTANCES.remove(tx, _drop_instance, {"b_uid": uid, "b_id": instance.id}, instance)


def _read_facts(row: Row[Any]) -> NodeFacts:
    inventory, extra = _parse_inventory(row.inventory)
    connected = bool(row.connected)
    return NodeFacts(row.node, row.boot_id, inventory, row.last_heartbeat, row.report_seq, connected, **extra)


@parse_cache(CACHED_INVENTORIES)
def _parse_inventory(text: str) -> tuple[Inventory, Mapping[str, Any]]:
    """Parse the inventory and the facts stored with it. The results are cached and shared between readers."""
    fields = json.loads(text)
    extra = {"lost_seconds": fields.pop(LOST_SECONDS, 0.0), "silent_seconds": fields.pop(SILENT_SECONDS, 0.0)}
    extra |= {name: fields.pop(name) for name in OPTIONAL_FACTS if name in fields}
    extra["hosts_without_backend"] = tuple(extra.get("hosts_without_backend", ()))
    extra["ranks"] = tuple(Rank(**rank | {"instances": tuple(rank["instances"])}) for rank in fields.pop("ranks", ()))
    lists = {name: tuple(fields.get(name, ())) for name in ("capabilities", "images", "allowed")}
    nics = tuple(Nic(**nic | {"addresses": tuple(nic["addresses"])}) for nic in fields.get("nics", ()))
    drivers = tuple(Driver(**driver | {"kinds": tuple(driver["kinds"])}) for driver in fields.get("drivers", ()))
    devices = tuple(Device(**device) for device in fields.get("devices", ()))
    return Inventory(**{**fields, **lists, "nics": nics, "drivers": drivers, "devices": devices}), extra


def _read_instance(row: Row[Any]) -> Instance:
    ports = () if row.ports == "[]" else tuple(json.loads(row.ports))
    paths = () if row.image_volumes is None else tuple(json.loads(row.image_volumes))
    return Instance(**{**row._mapping, "ports": ports, "ready": bool(row.ready), "image_volumes": paths})


FACTS = CachedTable(node_facts.c.node, _read_facts, order_by=["node"])
INSTANCES = CachedTable(instances.c.uid, _read_instance, order_by=["id"])
