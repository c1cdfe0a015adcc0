"""Creates and removes the private networks on which the containers of a replica reach each other.

A network's subnet and addresses are written to `networks/NAME.json` in the agent's data directory before the engine is
asked to create anything, and that file is removed last. Every start compares the engine with the file, so it repairs
whatever a crash, a reboot or `docker network prune` has left.
"""

from __future__ import annotations

import hashlib
import os
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from typing import Protocol

import anyio
import structlog
from anyio import to_thread

from rmctl.agent.containers import addresses
from rmctl.agent.containers.addresses import MAX_JOBS, VIRTUAL_RANGE, Endpoint, UsedSubnet
from rmctl.agent.containers.engine import Engine, EngineError, Network
from rmctl.agent.containers.images import ImageManager
from rmctl.agent.errors import NO_SUBNET, InvalidSpec, JobRejected
from rmctl.agent.jobs.containers import OWNER
from rmctl.agent.shim.files import PRIVATE_DIRECTORY, read_json, replace_json, sync_directory
from rmctl.agent.start_request import PrivateNetwork, StartRequest, directory_name

REPLICA = "rmctl.replica"
"""The label that names a network's replica."""
REMOVAL_INTERVAL_SECONDS = 60.0
MAX_READABLE_NAME_LENGTH = 40

log = structlog.get_logger()


@dataclass(frozen=True)
class NetworkRecord:
    """A network's subnet, and the address of each job (BUNDLE.ROLE.JOB)."""

    subnet: IPv4Network
    addresses: Mapping[str, IPv4Address]
    virtual: Mapping[str, IPv4Address] = field(default_factory=dict)
    """On a spread network, the address that each name resolves to."""


class FirewallHooks(Protocol):
    async def with_bindings(self, request: StartRequest) -> StartRequest: ...
    async def prepare(self, request: StartRequest) -> None: ...
    async def forget_job(self, uid: str) -> None: ...


class PrivateNetworks:
    """The private networks of the agent whose data directory is `data`.

    `list_running` returns the requests of the instances that have been admitted and have not exited. A network exists
    for as long as one of them uses it.
    """

    def __init__(
        self,
        data: Path,
        network_range: IPv4Network,
        images: ImageManager,
        list_running: Callable[[], Collection[StartRequest]],
    ) -> None:
        self._owner = str(data)
        self._directory = data / "networks"
        self._range = network_range
        self._images = images
        self._list_running = list_running
        self._records = {path.stem: _read_record(path) for path in self._directory.glob("*.json")}
        """The networks that may exist in the engine, by name. The value is None if the record was lost."""
        self._lock = anyio.Lock()

    def find_address(self, request: StartRequest) -> IPv4Address | None:
        """Return the job's address, or None if it has not joined a private network."""
        record = self.find_record(request)
        return None if record is None else record.addresses[request.job]

    def find_record(self, request: StartRequest) -> NetworkRecord | None:
        """Return the record of the job's network, once the job has an address there."""
        record = None if request.private_network is None else self._records.get(self._name_of(request))
        return record if record is not None and request.job in record.addresses else None

    async def join(self, request: StartRequest) -> Endpoint:
        """Ensure that the job's network exists, and that all of its members have addresses.

        Raises JobRejected if no subnet or address is free, and EngineError or OSError if a retry may succeed.
        """
        joined = self._with_hosts(request)
        name, members = self._name_of(request), joined.members
        if len(members) > MAX_JOBS:
            raise InvalidSpec(f"network: a private network has at most {MAX_JOBS} jobs, got {len(members)}")
        async with self._lock:
            running = [other.job for other in self._list_running() if self._name_of(other) == name]
            jobs = list(dict.fromkeys((*members, *running)))
            if len(jobs) > MAX_JOBS:
                raise JobRejected(
                    NO_SUBNET, "the private network is full until the replica's removed jobs have stopped"
                )
            network = await self._images.call(partial(Engine.find_network, name=name))
            record = self._records.get(name)
            if network is not None and (record is None or str(record.subnet) not in network.subnets):
                await self._remove_unrecorded(name)
                network = None
            if record is None or network is None:
                record = await self._plan_network(name, record)
            record = replace(record, addresses=addresses.assign_addresses(record.subnet, record.addresses, jobs))
            if joined.is_spread:
                names = list(dict.fromkeys(name for names in members.values() for name in names))
                record = replace(record, virtual=addresses.assign_addresses(VIRTUAL_RANGE, record.virtual, names))
            await self._save(name, record)
            network = network or await self._create(name, request, record.subnet)
        address = record.addresses[request.job]
        if joined.is_spread:
            # DNS aliases would list only this node's jobs, and a translated connection to the container itself hangs.
            entries = {**record.virtual, **dict.fromkeys(members[request.job], address)}
            return Endpoint(name, address, (), tuple(entries.items()), network.has_stable_gateway)
        has_dns = network.has_dns and not request.container.options.dns  # Podman 4.3 replaces its DNS with these
        hosts = _host_entries(members, record.addresses, has_dns=has_dns)
        return Endpoint(name, address, members[request.job], hosts, network.has_stable_gateway)

    def _with_hosts(self, request: StartRequest) -> PrivateNetwork:
        """Return the job's network. A guest, which has no name, learns the others' from the containers on this node."""
        network = request.private_network
        assert network is not None
        if network.members[request.job]:
            return network
        name = self._name_of(request)
        for other in self._list_running():
            if (host := other.private_network) is not None and self._name_of(other) == name:
                members = {**host.members, **network.members}
                network = PrivateNetwork(network.replica, members, network.is_spread or host.is_spread)
        return network

    def _name_of(self, request: StartRequest) -> str:
        """Return the engine's name for the job's network, or "". Its hash separates agents that share an engine."""
        if request.private_network is None:
            return ""
        replica = _replica_of(request)
        digest = hashlib.sha256(os.fsencode(f"{self._owner}\0{replica}")).hexdigest()[:12]
        return f"rmctl-{replica[:MAX_READABLE_NAME_LENGTH]}-{digest}"

    async def _remove_unrecorded(self, name: str) -> None:
        """Remove a network whose addresses are unknown. The engine refuses while containers are using it."""
        try:
            await self._images.call(partial(Engine.remove_network, name=name))
        except EngineError as error:
            raise EngineError(
                f"cannot replace the network {name}, whose record was lost: {error}; restart the bundle"
            ) from error

    async def _plan_network(self, name: str, record: NetworkRecord | None) -> NetworkRecord:
        """Return the record for a network that the engine lacks: the existing one, if its subnet is still free."""
        used = await self._list_used_subnets(name)
        if record is not None and addresses.find_free_subnet(record.subnet, used) is not None:
            return record
        subnet = addresses.find_free_subnet(self._range, used)
        if subnet is None:
            await self._remove_unused()
            used = await self._list_used_subnets(name)
            subnet = addresses.find_free_subnet(self._range, used)
        if subnet is None:
            reason = addresses.explain_no_subnet(self._range, used)
            raise JobRejected(NO_SUBNET, f"cannot create a private network: {reason}")
        return NetworkRecord(subnet, {})

    async def _list_used_subnets(self, name: str) -> list[UsedSubnet]:
        """Return the subnets that the network `name` must avoid."""
        networks = await self._images.call(Engine.list_networks)
        recorded = [
            Network(other, (str(record.subnet),))
            for other, record in self._records.items()
            if record is not None and other != name
        ]
        return [
            UsedSubnet(IPv4Network(subnet, strict=False), f'the container network "{network.name}" ({subnet})')
            for network in (*networks, *recorded)
            for subnet in network.subnets
            if ":" not in subnet
        ] + await to_thread.run_sync(addresses.read_routes)

    async def _save(self, name: str, record: NetworkRecord) -> None:
        if record != self._records.get(name):
            await to_thread.run_sync(_write_record, self._directory / f"{name}.json", record)
            self._records[name] = record

    async def _create(self, name: str, request: StartRequest, subnet: IPv4Network) -> Network:
        labels = {OWNER: self._owner, REPLICA: _replica_of(request)}
        gateway = str(addresses.gateway_of(subnet))
        try:
            network = await self._images.call(lambda engine: engine.create_network(name, str(subnet), gateway, labels))
        except EngineError as error:  # if another agent has just taken the subnet, the retry chooses another
            raise EngineError(f"cannot create a private network with the subnet {subnet}: {error}") from error
        log.info("created a private network", network=name, subnet=str(subnet))
        return network

    async def sweep(self) -> None:
        """Remove this agent's unused networks, including those without a record. Raises EngineError."""
        async with self._lock:
            for network in await self._images.call(lambda engine: engine.list_networks(f"{OWNER}={self._owner}")):
                self._records.setdefault(network.name, None)
            await self._remove_unused()

    async def watch(self) -> None:
        """Periodically remove the networks of replicas that have stopped or moved away, until cancelled."""
        while True:
            await anyio.sleep(REMOVAL_INTERVAL_SECONDS)
            await self.remove_unused()

    async def remove_unused(self) -> None:
        """Remove the networks that no instance is using. Failures are logged, and `watch` retries them."""
        async with self._lock:
            await self._remove_unused()

    async def _remove_unused(self) -> None:
        for name in sorted(self._records.keys() - set(map(self._name_of, self._list_running()))):
            try:
                await self._images.call(partial(Engine.remove_network, name=name))
                await to_thread.run_sync(partial((self._directory / f"{name}.json").unlink, missing_ok=True))
            except (EngineError, OSError) as error:
                log.warning("cannot remove a private network; will retry", network=name, reason=str(error))
            else:
                del self._records[name]
                log.info("removed a private network", network=name)


def _replica_of(request: StartRequest) -> str:
    assert request.private_network is not None
    return directory_name(request.project, request.private_network.replica)


def _host_entries(
    members: Mapping[str, tuple[str, ...]], assigned: Mapping[str, IPv4Address], *, has_dns: bool
) -> tuple[tuple[str, IPv4Address], ...]:
    """Leave a name that several jobs share to DNS if possible, because DNS returns only the jobs that are running."""
    uses = Counter(name for names in members.values() for name in names)
    return tuple(
        (name, assigned[job]) for job, names in members.items() for name in names if uses[name] == 1 or not has_dns
    )


def _read_record(path: Path) -> NetworkRecord | None:
    match {"virtual": {}} | (read_json(path) or {}):
        case {"subnet": str(subnet), "addresses": dict(assigned), "virtual": dict(virtual)}:
            with suppress(ValueError):
                return NetworkRecord(IPv4Network(subnet), _parse(assigned), _parse(virtual))
    return None


def _parse(assigned: Mapping[str, str]) -> dict[str, IPv4Address]:
    return {name: IPv4Address(text) for name, text in assigned.items()}


def _write_record(path: Path, record: NetworkRecord) -> None:
    if not path.parent.is_dir():
        path.parent.mkdir(mode=PRIVATE_DIRECTORY)
        sync_directory(path.parent.parent)
    assigned = {job: str(address) for job, address in record.addresses.items()}
    virtual = {name: str(address) for name, address in record.virtual.items()}
    replace_json(path, {"subnet": str(record.subnet), "addresses": assigned, "virtual": virtual})
