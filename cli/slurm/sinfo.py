"""`sinfo`: lists partitions, with one row for each group of nodes that agree in the fields that are shown."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from rmctl.cli.client.session import Session
from rmctl.cli.slurm.allocation import format_hosts
from rmctl.cli.slurm.formats import (
    NULL,
    UNKNOWN,
    FormatField,
    ListingFormat,
    Ranked,
    constant,
    duration,
    instant,
    number,
    repeat,
)
from rmctl.cli.slurm.node_views import STATES, UNAVAILABLE, SlurmNodeView, max_time_seconds, nodes_of
from rmctl.cli.slurm.options import Options
from rmctl.cli.slurm.partitions import Partition, fetch_partitions, host_order
from rmctl.cli.slurm.table.sinfo import SINFO

LAYOUTS = {
    ("summarize",): "%#P %.5a %.10l %.16F %N",
    ("Node", "long"): "%#N %.6D %.#P %.11T %4c %.8z %.6m %.8d %.6w %.8f %20E",
    ("Node",): "%#N %.6D %.#P %6t",
    ("list-reasons", "long"): "%20E %12U %19H %6t %N",
    ("list-reasons",): "%20E %9u %19H %N",
    ("long",): "%#P %.5a %.10l %.10s %.4r %.8h %.10g %.6D %.11T %N",
    (): "%#P %.5a %.10l %.6D %.6t %N",
}
"""The first whose options are all given applies."""


class NodeGroup(NamedTuple):
    """It has no nodes if none of the partition's nodes is selected."""

    partition: Partition
    nodes: list[SlurmNodeView]


def _shared(heading: str, read: Callable[[SlurmNodeView], object], without_nodes: str = UNKNOWN) -> FormatField:
    return FormatField(heading, lambda group: read(group.nodes[0]) if group.nodes else without_nodes)


def _smallest(heading: str, resource: str) -> FormatField:
    def read(group: NodeGroup) -> Ranked:
        amounts = {node.amount(resource) for node in group.nodes}
        smallest = number(min(amounts, default=0))
        return Ranked(smallest.rank, f"{smallest}+") if len(amounts) > 1 else smallest

    return FormatField(heading, read)


def _count_nodes(group: NodeGroup) -> tuple[int, int, int, int]:
    """Return how many are allocated, idle and unavailable, and the total."""
    states = [node.state for node in group.nodes]
    allocated, idle = sum(map(states.count, ("alloc", "mix", "drng"))), states.count("idle")
    return allocated, idle, len(states) - allocated - idle, len(states)


def _count_cpus(group: NodeGroup) -> str:
    allocated = sum(node.amount("vcpu", "reserved") for node in group.nodes)
    idle = sum(node.amount("vcpu", "free") for node in group.nodes if node.state not in UNAVAILABLE)
    total = sum(node.amount("vcpu") for node in group.nodes)
    return "/".join(str(number(each)) for each in (allocated, idle, max(0, total - allocated - idle), total))


def _time_limit(heading: str, unlimited: str) -> FormatField:
    return FormatField(
        heading, lambda group: duration(max_time_seconds(group.partition), short=True, unlimited=unlimited)
    )


OF_PARTITION = {
    "Partition": FormatField(
        "PARTITION", lambda group: group.partition.name + ("*" if group.partition.is_default else "")
    ),
    "PartitionName": FormatField("PARTITION", lambda group: group.partition.name),
    "Time": _time_limit("TIMELIMIT", "infinite"),
    "DefaultTime": _time_limit("DEFAULTTIME", "n/a"),
}
OF_NODE = {
    "StateCompact": _shared("STATE", lambda node: node.state, "n/a"),
    "StateLong": _shared("STATE", lambda node: STATES[node.state], "n/a"),
    "StateComplete": _shared("STATECOMPLETE", lambda node: STATES[node.state], "n/a"),
    "Reason": _shared("REASON", lambda node: node.reason or "none", "none"),
    "TimeStamp": _shared("TIMESTAMP", lambda node: instant(node.unavailable_since), "Unknown"),
    "NodeHost": _shared("HOSTNAMES", lambda node: node.name, ""),
    "NodeAddr": _shared("NODE_ADDR", lambda node: node.address, ""),
    "Gres": _shared("GRES", lambda node: node.gres(), NULL),
    "GresUsed": _shared("GRES_USED", lambda node: node.gres(used=True), NULL),
    "AllocMem": _shared("ALLOCMEM", lambda node: number(node.amount("memory", "reserved")), "0"),
    "Features": _shared("AVAIL_FEATURES", lambda node: node.features, NULL),
    "features_act": _shared("ACTIVE_FEATURES", lambda node: node.features, NULL),
    "Version": _shared("VERSION", lambda node: node.version),
}
OF_SIZE: dict[str, FormatField] = {
    "CPUs": _smallest("CPUS", "vcpu"),
    "Sockets": _smallest("SOCKETS", "vcpu"),
    "SocketCoreThread": FormatField("S:C:T", lambda group: f"{OF_SIZE['CPUs'].read(group)}:1:1"),
    "Memory": _smallest("MEMORY", "memory"),
}
"""These split a group only with `--exact`."""
FIELDS: dict[str, FormatField] = {
    **OF_PARTITION,
    **OF_NODE,
    **OF_SIZE,
    "Nodes": FormatField("NODES", lambda group: len(group.nodes)),
    "NodeList": FormatField("NODELIST", lambda group: format_hosts([node.name for node in group.nodes])),
    "NodeAI": FormatField("NODES(A/I)", lambda group: "/".join(map(str, _count_nodes(group)[:2]))),
    "NodeAIOT": FormatField("NODES(A/I/O/T)", lambda group: "/".join(map(str, _count_nodes(group)))),
    "CPUsState": FormatField("CPUS(A/I/O/T)", _count_cpus),
    "Available": constant("AVAIL", "up"),
    "Cores": constant("CORES", 1),
    "Threads": constant("THREADS", 1),
    "MaxCPUsPerNode": constant("MAX_CPUS_PER_NODE", "UNLIMITED"),
    "Size": constant("JOB_SIZE", "1-infinite"),
    "Disk": constant("TMP_DISK", 0),
    "FreeMem": constant("FREE_MEM", UNKNOWN),
    "CPUsLoad": constant("CPU_LOAD", UNKNOWN),
    "Groups": constant("GROUPS", "all"),
    "AllocNodes": constant("ALLOCNODES", "all"),
    "OverSubscribe": constant("OVERSUBSCRIBE", "NO"),
    "Root": constant("ROOT", "no"),
    "PreemptMode": constant("PREEMPT_MODE", "REQUEUE"),
    "PriorityJobFactor": constant("PRIO_JOB_FACTOR", 1),
    "PriorityTier": constant("PRIO_TIER", 1),
    "Weight": constant("WEIGHT", 1),
    "User": constant("USER", "Unknown"),
    "UserLong": constant("USER", "Unknown"),
    "Comment": constant("COMMENT", NULL),
}
"""By their names in the table. Its other fields are always N/A."""
RELEASED = [FIELDS[name] for name in ("Partition", "Available", "Time", "Nodes", "StateCompact", "NodeList")]
"""The fields of 0.3.0, whose rows never span partitions."""


def sinfo(session: Session, words: Sequence[str]) -> int:
    options, _ = SINFO.read(words)
    default = next(layout for names, layout in LAYOUTS.items() if all(name in options for name in names))
    listing = ListingFormat(SINFO, FIELDS, options, default)
    repeat(options, lambda: listing.print(_group(fetch_partitions(session), listing.fields, options)))
    return 0


def _group(partitions: Sequence[Partition], shown: Sequence[FormatField], options: Options) -> list[NodeGroup]:
    is_by_partition = any(field in shown for field in OF_PARTITION.values()) or all(each in RELEASED for each in shown)
    splitting = [*OF_NODE.values(), *(OF_SIZE.values() if "exact" in options else ())]
    groups: dict[object, NodeGroup] = {}
    for partition in partitions:
        if partition.name not in options.value("partition", [partition.name]):
            continue
        nodes = [node for node in nodes_of(partition) if _is_selected(node, options)]
        if not nodes and is_by_partition and not options.keys() & {"Node", "list-reasons"}:
            groups[partition.name] = NodeGroup(partition, [])
        for node in nodes:
            texts = [str(field.read(NodeGroup(partition, [node]))) for field in shown if field in splitting]
            key = (is_by_partition and partition.name, "Node" in options and node.name, *texts)
            groups.setdefault(key, NodeGroup(partition, [])).nodes.append(node)
    if "Node" in options:
        return sorted(groups.values(), key=lambda group: host_order(group.nodes[0].name))
    return list(groups.values())


def _is_selected(node: SlurmNodeView, options: Options) -> bool:
    return (
        node.name in options.value("nodes", [node.name])
        and node.state in options.value("states", UNAVAILABLE if "list-reasons" in options else STATES)
        and ("dead" not in options or node.state == "down")
        and ("responding" not in options or node.state != "down")
    )
