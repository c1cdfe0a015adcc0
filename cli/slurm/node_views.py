"""What `sinfo` and `scontrol` say about a node."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from rmctl.cli.slurm.formats import NULL, number, pairs, size
from rmctl.cli.slurm.partitions import Partition, amount
from rmctl.cli.views.wire import Document, name, parse_timestamp, spec, status

STATES = {
    "down": "down",
    "drng": "draining",
    "drain": "drained",
    "alloc": "allocated",
    "mix": "mixed",
    "idle": "idle",
}
"""The long names by the short ones."""
UNAVAILABLE = ("down", "drng", "drain")


class SlurmNodeView(NamedTuple):
    partition: Partition
    document: Document

    @property
    def name(self) -> str:
        return name(self.document)

    @property
    def state(self) -> str:
        is_used = self.amount("vcpu", "reserved")
        if status(self.document).get("phase") != "running":
            return "down"
        if spec(self.document).get("cordoned") or self._restrictions:
            return "drng" if is_used else "drain"
        if not is_used:
            return "idle"
        return "mix" if self.amount("vcpu", "free") >= 1 else "alloc"

    @property
    def _restrictions(self) -> Sequence[Document]:
        return status(self.document).get("noSchedule") or ()

    @property
    def reason(self) -> str:
        """Why the node accepts no jobs, or an empty string."""
        if self.state not in UNAVAILABLE:
            return ""
        if self.state == "down":
            return "Not responding"
        reasons = ", ".join(dict.fromkeys(each["reason"] for each in self._restrictions))
        return str(spec(self.document).get("cordonReason") or reasons or "cordoned")

    @property
    def unavailable_since(self) -> float | None:
        return min(filter(None, (parse_timestamp(each.get("since")) for each in self._restrictions)), default=None)

    @property
    def features(self) -> str:
        return ",".join(status(self.document).get("capabilities", ())) or NULL

    @property
    def address(self) -> str:
        return str(status(self.document).get("address") or self.name)

    @property
    def version(self) -> str:
        return str(status(self.document).get("agentVersion") or "N/A")

    @property
    def is_exclusive(self) -> bool:
        return bool(status(self.document).get("exclusive"))

    def amount(self, resource: str, field: str = "cap") -> float:
        """As in Slurm, everything on a node in exclusive use is allocated, and a later reservation is not."""
        if self.is_exclusive:
            return 0.0 if field == "free" else amount(self.document, resource)
        upcoming = amount(self.document, resource, "upcoming")
        return amount(self.document, resource, field) + {"reserved": -upcoming, "free": upcoming}.get(field, 0.0)

    def gpus(self, *, used: bool = False) -> dict[str, int]:
        """Count the GPUs by model, which may be empty. One is in use even if only a share of it is allocated."""
        counts: dict[str, int] = {}
        for gpu in status(self.document).get("gpus", ()):
            model = gpu.get("model") or ""
            counts[model] = counts.get(model, 0) + (not used or self.is_exclusive or bool(gpu.get("reserved")))
        return counts

    def gres(self, *, used: bool = False) -> str:
        counts = self.gpus(used=used).items()
        return ",".join(f"gpu:{model}:{count}" if model else f"gpu:{count}" for model, count in counts) or NULL


def nodes_of(partition: Partition) -> list[SlurmNodeView]:
    return [SlurmNodeView(partition, node) for node in partition.nodes]


def tres(nodes: Sequence[SlurmNodeView], *, used: bool = False, counted: bool = False) -> str:
    """Sum up the nodes' resources, or those that are in use. With `counted`, the nodes are a resource too."""
    cpus, memory = (
        sum(node.amount(each, "reserved" if used else "cap") for node in nodes) for each in ("vcpu", "memory")
    )
    return pairs(
        {
            "cpu": number(cpus),
            "mem": size(int(memory), "M"),
            "node": len(nodes) if counted else 0,
            "billing": 0 if used else number(cpus),
            "gres/gpu": sum(sum(node.gpus(used=used).values()) for node in nodes),
        }
    )


def max_time_seconds(partition: Partition) -> float | None:
    """For members, this is the default too."""
    limit: float | None = (partition.spec.get("queue") or {}).get("maxTimeSeconds")
    return limit
