"""Runs the real effect workers and one cloud driver against a single-node store, on a fake clock."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from pathlib import Path
from random import Random
from typing import Any

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from rmctl.controllers.cloud.provider_requests import JOIN_TOKEN, MachineRequest, launch_effect
from rmctl.controllers.fleet.domain import FleetDomain
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.providers.machines.aws import Aws
from rmctl.controllers.providers.machines.cloud import Cloud
from rmctl.controllers.providers.machines.driver import MachineDriver
from rmctl.controllers.providers.machines.oci import Oci
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.effect_workers import EffectWorkers
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import Effect, EffectRecord
from rmctl.store import effects, resources
from rmctl.store.store import Store
from tests.simulation.model.cloud import CloudWorld, SimulatedCloud
from tests.support.builders import POOL, a_pool
from tests.support.cloud_sites import Ec2, OciSite, Site, served
from tests.support.effect_workers import try_effect
from tests.support.fake_environment import FakeClock

NODE = Ref("node", "m1")
FLEET = "fleet-of-the-tests"
SECRET_KEY = "the-secret-key-of-the-tests"
KEY_ID = "AKIAOFTHETESTS"
REGIONS = {"simulated": "eu-central-1", "aws": "eu-central-1", "oci": "eu-frankfurt-1"}


class SeededClock(FakeClock):
    """A fake wall clock and monotonic clock, with a seeded random number generator."""

    def __init__(self) -> None:
        super().__init__()
        self.draws = Random(1)
        self._jumped_seconds = 0.0

    def jump(self, seconds: float) -> None:
        """Set only the wall clock."""
        self.time += seconds
        self._jumped_seconds += seconds

    def random(self) -> Random:
        return self.draws

    def monotonic(self) -> float:
        return self.time - self._jumped_seconds


def join_token(effect: str) -> str:
    return f"joins-{effect}"


class CloudStage:
    """`launch` and `terminate` record an effect; `attempt` applies the due effects as the server would."""

    def __init__(
        self, kind: str, directory: Path, clock: SeededClock, world: CloudWorld, site: Site | None, cloud: Any
    ) -> None:
        self.kind = kind
        self.provider = "aws" if kind == "simulated" else kind
        self.clock = clock
        self.world = world
        self.site = site
        self.region = REGIONS[kind]
        self._cloud = cloud
        self.store = Store.open(directory, clock, WATCHES)
        self._fleet = Fleet(self.store)
        self._fleet.hydrate()
        self.store.write(lambda tx: resources.create(tx, POOL, a_pool()))
        spec = {"pool": POOL.name, "provider": self.provider}
        self.node = self.store.write(lambda tx: resources.create(tx, NODE, spec))
        self.restart()

    def restart(self, **options: Any) -> None:
        """Simulate a server restart, which discards all in-memory state."""
        self.driver = self.driver_of(FLEET, **options)
        self._workers = EffectWorkers(
            self.store, FleetDomain(self._fleet, self.clock), self.clock, self.driver, started_at=self.clock.time
        )

    def driver_of(self, fleet: str, **options: Any) -> MachineDriver:
        cloud: Cloud = self._cloud(**options)
        return MachineDriver(cloud, self.clock, fleet=fleet, join_token=join_token)

    def request(self, **fields: Any) -> MachineRequest:
        provider_fields = {
            "simulated": {"zone": "zone-a", "instance_type": "m5.large", "image": "ami-1"},
            "aws": {"zone": "eu-central-1a", "instance_type": "m5.large", "image": "ami-12c6146b"},
            "oci": {"zone": "AD-1", "subnet": "subnet-1", "instance_type": "VM.Standard.E4.Flex", "image": "image-1"},
        }[self.kind]
        common = {"node": "m1", "pool": "local", "tier": "cloud", "region": self.region}
        return MachineRequest(**{**common, **provider_fields, "user_data": f"#!/bin/sh\n: {JOIN_TOKEN}\n", **fields})

    def launch(self, number: int = 1, **fields: Any) -> None:
        self.record_effect(launch_effect(self.provider, number, self.request(**fields)))

    def record_effect(self, effect: Effect) -> None:
        self.store.write(lambda tx: effects.record(tx, self.node, effect))

    def attempt(self) -> None:
        """Attempt every due effect once."""
        claim_due = lambda tx: effects.claim(tx, self.provider, limit=100, token=self.clock.token)
        for claim in self.store.write(claim_due):
            try_effect(self._workers, claim)

    def get_effect(self, key: str = "run/1") -> EffectRecord:
        with self.store.read() as tx:
            record = effects.find(tx, self.node.uid, key)
        assert record is not None
        return record

    def finish(self, key: str = "run/1") -> EffectRecord:
        """Retry the effect until it is final, advancing the clock to each retry."""
        for _ in range(1000):
            self.attempt()
            record = self.get_effect(key)
            if record.final:
                return record
            self.clock.time = max(self.clock.time, record.available_at)
        raise AssertionError(f"not final after 1000 attempts: {record}")

    def delete_node(self) -> None:
        """Request the node's deletion. The node remains while it has an unfinished effect."""
        self.store.write(lambda tx: resources.request_deletion(tx, resources.get(tx, NODE)))


class SiteProxy:
    """A WSGI application that delegates to the current test's site."""

    def __init__(self) -> None:
        self.site: Site | None = None

    def __call__(self, environ: dict[str, Any], start_response: Any) -> list[bytes]:
        assert self.site is not None
        return self.site(environ, start_response)


class Clouds:
    """Loopback servers and SDK clients, shared between tests because clients are slow to build."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self._credentials = directory / "credentials"
        keys = f"aws_access_key_id = {KEY_ID}\naws_secret_access_key = {SECRET_KEY}\n"
        self._credentials.write_text(f"[tests]\n{keys}")
        self.proxies = {"aws": SiteProxy(), "oci": SiteProxy()}
        self._addresses = {kind: stack.enter_context(served(door)) for kind, door in self.proxies.items()}
        self._clients: dict[object, Cloud] = {}

    def client(self, kind: str, **options: Any) -> Cloud:
        key = (kind, *sorted(options.items()))
        if key not in self._clients:
            make = self._aws if kind == "aws" else self._oci
            self._clients[key] = make(**{"endpoint": self._addresses[kind], **options})
        return self._clients[key]

    def _aws(self, **options: Any) -> Cloud:
        defaults = {"region": REGIONS["aws"], "profile": "tests", "credentials": self._credentials}
        return Aws(**{**defaults, **options})

    def _oci(self, **options: Any) -> Cloud:
        config = {
            "user": "ocid1.user.oc1..tests",
            "tenancy": "ocid1.tenancy.oc1..tests",
            "fingerprint": ":".join(["ab"] * 16),
            "region": REGIONS["oci"],
            "key_content": private_key(),
        }
        return Oci(lambda: config, compartment="c", **options)


@contextmanager
def clouds_in(directory: Path) -> Iterator[Clouds]:
    with ExitStack() as stack:
        yield Clouds(directory, stack)


@contextmanager
def cloud_stage(kind: str, directory: Path, clouds: Clouds | None = None) -> Iterator[CloudStage]:
    clock = SeededClock()
    if kind == "simulated":
        world, site = CloudWorld(clock), None
        make: Any = lambda **_options: SimulatedCloud(world, region=REGIONS[kind])
    else:
        assert clouds is not None
        site = clouds.proxies[kind].site = Ec2(clock) if kind == "aws" else OciSite(clock)
        world, make = site.world, partial(clouds.client, kind)
    stage = CloudStage(kind, directory / kind, clock, world, site, make)
    yield stage
    stage.store.close()


@cache
def private_key() -> str:
    key = rsa.generate_private_key(public_exponent=65537, key_size=2048)
    encoding = (serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return key.private_bytes(*encoding).decode()
