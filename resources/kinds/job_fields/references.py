"""References to the addresses of other jobs: `${job.db.address}`, `${job.shop/db.port}`, `${job.web.all}`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Annotated, NamedTuple

from pydantic import Field

from rmctl.resources.model import Frozen, Int, Text
from rmctl.resources.names import label_problem
from rmctl.resources.ports import port_numbers
from rmctl.resources.substitution import reference_names

PREFIX = "job."
FIELDS = ("address", "port", "all")
READY = "ready"
"""The `field` of the implicit reference in a file with `each` and `ready`. Users cannot write this reference."""
LISTS = ("all", READY)
BEGIN = f"${{{PREFIX}"
FORMS = ", ".join(f"${{{PREFIX}NAME.{field}}}" for field in FIELDS)


class Place(Frozen):
    """The address of a job, known as soon as the job is assigned to a node."""

    job: Text
    """The job, as BUNDLE/ROLE/JOB."""
    node: Text = ""
    """The node that the job is assigned to."""
    address: Text
    """The node's address."""
    port: Annotated[Int, Field(ge=1, le=65535)] | None = None
    """The job's first host port."""
    moved_from: Text | None = None
    """The node that the job was previously assigned to."""

    def __str__(self) -> str:
        host = f"[{self.address}]" if ":" in self.address else self.address
        return self.address if self.port is None else f"{host}:{self.port}"


Peers = Mapping[str, Sequence[Place]]
"""Addresses by reference key. An empty sequence means that the reference is not resolved yet."""


class JobReference(NamedTuple):
    """A reference to another job. `bundle` is empty for a job in the same bundle."""

    bundle: str
    job: str
    field: str

    @property
    def key(self) -> str:
        """The lookup key: `db` or `shop/db` for one job, and `web.all` or `web.ready` for a list of an entry's jobs."""
        return f"{self.name}.{self.field}" if self.field in LISTS else self.name

    @property
    def name(self) -> str:
        return f"{self.bundle}/{self.job}" if self.bundle else self.job


def job_reference(name: str) -> JobReference | None:
    """Parse a reference name such as `job.db.address`. Returns None if it is not a job reference."""
    path, _, field = name.removeprefix(PREFIX).rpartition(".")
    bundle, slash, job = path.rpartition("/")
    named = [job, *([bundle] if slash else [])]
    if not name.startswith(PREFIX) or field not in FIELDS or any(map(label_problem, named)):
        return None
    return JobReference(bundle, job, field)


def job_references(texts: Iterable[str]) -> Iterator[JobReference]:
    """Yield the job references in these strings."""
    for text in texts:
        if BEGIN in text:
            yield from (reference for name in reference_names(text) if (reference := job_reference(name)) is not None)


def reference_of(key: str) -> JobReference:
    """Parse a `JobReference.key` back into a reference, whose field is `all`, `ready` or `address`."""
    path, _, field = key.partition(".")
    bundle, _, job = path.rpartition("/")
    return JobReference(bundle, job, field or "address")


def first_port(host_ports: Sequence[str]) -> int | None:
    """Return the port number that references to a job resolve to: 8101 for `8101/tcp` or `8101-8109/tcp`."""
    return port_numbers(host_ports[0])[0] if host_ports else None


def is_ready_list(key: str) -> bool:
    return key.endswith(f".{READY}")


def reference_values(peers: Peers) -> dict[str, str]:
    """Return the value of each resolved reference, by name."""
    values = {}
    for key, places in peers.items():
        if places and key.endswith(".all"):
            values[f"{PREFIX}{key}"] = ",".join(map(str, places))
        elif places and not is_ready_list(key):
            values[f"{PREFIX}{key}.address"] = places[0].address
            if places[0].port is not None:
                values[f"{PREFIX}{key}.port"] = str(places[0].port)
    return values


def format_peers(peers: Peers) -> dict[str, str]:
    """Format resolved references as `{"db": "10.0.0.5:5432"}`, omitting ready lists, which never cause a restart."""
    return {key: ",".join(map(str, places)) for key, places in peers.items() if places and not is_ready_list(key)}


def changed_peers(current: Peers, before: Mapping[str, str]) -> list[str]:
    """Return the keys whose value has changed. `before` is an earlier result of `format_peers`."""
    return [key for key, value in format_peers(current).items() if before.get(key, value) != value]
