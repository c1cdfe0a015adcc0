"""A bundle's links: where its jobs run, and who may connect to them. Nodes turn them into firewall rules."""

from __future__ import annotations

from dataclasses import asdict, dataclass

from rmctl.resources.canonical_json import Document

FIREWALL = "firewall"
"""The driver of an agent that can set rules, which takes a rootful engine and nft."""
SPREAD = "spread"
"""The driver of such an agent with a private IPv4 address. The traffic of a spread network is not encrypted."""
RULES_FAILED = "RULES_FAILED"
"""The command is retried, because the node could not set its rules, or cannot connect to another member."""
MAX_LINKED_RANGE = 32
"""The longest range of ports that can be reached by name."""


@dataclass(frozen=True)
class LinkedPort:
    """A TCP port. An open one accepts every client at its node's address."""

    container: int
    host: int
    is_open: bool = False


@dataclass(frozen=True)
class LinkedJob:
    """A placed job (BUNDLE.ROLE.JOB). `address` is its node's, and it has `names` only on a spread network."""

    job: str
    uid: str
    node: str
    address: str
    names: tuple[str, ...] = ()
    ports: tuple[LinkedPort, ...] = ()
    is_ready: bool = False

    @property
    def replica(self) -> str:
        return self.job.rpartition(".")[0]


@dataclass(frozen=True)
class Links:
    """`edge` lists the addresses of the edge's nodes. Without `jobs`, a node forgets the bundle."""

    project: str
    bundle: str
    jobs: tuple[LinkedJob, ...] = ()
    edge: tuple[str, ...] = ()

    def to_document(self) -> Document:
        jobs = [asdict(job) | {"names": list(job.names), "ports": list(map(asdict, job.ports))} for job in self.jobs]
        return {"project": self.project, "bundle": self.bundle, "jobs": jobs, "edge": list(self.edge)}

    @classmethod
    def from_document(cls, document: Document) -> Links:
        """Raises KeyError, TypeError and ValueError."""
        jobs = tuple(map(_job_from_document, document["jobs"]))
        return cls(document["project"], document["bundle"], jobs, tuple(document["edge"]))


def _job_from_document(job: Document) -> LinkedJob:
    ports = tuple(LinkedPort(int(port["container"]), int(port["host"]), port["is_open"]) for port in job["ports"])
    return LinkedJob(job["job"], job["uid"], job["node"], job["address"], tuple(job["names"]), ports, job["is_ready"])
