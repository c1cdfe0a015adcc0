"""For every provider, the node that boots is the node that was planned.

A real server launches from a local cloud. The instance's user data runs in a real shell, and a real agent starts with
the settings that it wrote. The test supplies only the hardware and the image's container engine.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any, NamedTuple

import pytest

from rmctl.agent.hardware.inventory import FEATURE_DRIVERS
from rmctl.agent.notices import ENDPOINT_VARIABLE
from rmctl.controllers.providers.machines.cloud import NODE_TAG
from rmctl.controllers.runtime.environment import Threads
from tests.simulation.model.cloud import SimInstance
from tests.support import fake_engine
from tests.support.catalog_sites import AMI, CatalogEc2, CatalogOci
from tests.support.cloud_servers import server_of
from tests.support.elastic_pool import get
from tests.support.first_boot import Instance
from tests.support.fleet import Fleet
from tests.support.metadata_service import MetadataServer, metadata_service
from tests.support.waiting import until

ZONES = {"aws": ["eu-central-1a", "eu-central-1b"], "oci": ["AD-1", "AD-2"]}
SHAPE = {"totalCapacity": 2, "totalCores": 1, "memoryMiB": 512, "capabilities": ["fast"]}
GPU = {"id": "gpu-0", "class": "gpu", "attributes": {"gpuModel": "T4"}}
HALF_A_T4 = {"requiredGpuCapacity": 0.5, "requiredGpuModel": "T4"}
SAME_AZ = {"resiliencePolicy": {"sameAz": "forbid"}}
OPTIONAL_TOOLS = {f"rmctl/driver.{name}" for name in ("restic", "rsync", "firewall", "spread")}
UNPLANNED = {*OPTIONAL_TOOLS, *(f"rmctl/driver.{name}" for name in ("arch", *FEATURE_DRIVERS))}
"""These depend on the machine's image, and no instance is launched for them."""


class Provider(NamedTuple):
    kind: str
    fleet: Fleet
    site: Any
    metadata: MetadataServer

    def apply(self, kind: str, name: str, spec: dict[str, Any]) -> None:
        manifest = {"apiVersion": "rmctl/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
        applied = self.fleet.rmctl("apply", "-f", "-", stdin=json.dumps(manifest))
        assert applied.code == 0, applied

    def apply_tier(self, *, zoned: bool = True, **machine: Any) -> None:
        """On AWS, the zones are derived from the subnets."""
        if self.kind == "aws":
            subnets = [self.site.subnet_in(zone) for zone in ZONES["aws"]] if zoned else []
            tier = {"machine": {"image": AMI, "subnets": subnets, **machine}}
        else:
            tier = {"zones": ZONES["oci"], "machine": {"image": "image-1", "subnets": ["subnet-1"], **machine}}
        name = {"aws": "g4dn.xlarge", "oci": "VM.GPU.A10.1"}[self.kind]
        shape = {"instanceType": name, **SHAPE, "gpus": [{"model": "T4", "count": 1}]}
        tier |= {"name": "cloud", "kind": self.kind, "scaleOut": "elastic", "launchMode": "spot"}
        self.apply("pool", "cloud", {"tiers": [{**tier, "candidateInstanceTypes": [shape]}]})

    def await_catalog(self) -> None:
        """After a lookup that timed out, the tier would launch without knowing the zones of its subnets."""
        until(
            lambda: get(self.fleet, "pool/cloud").get("status", {}).get("tiers", ()),
            lambda tiers: any(tier.get("catalog", {}).get("refreshedAt") for tier in tiers),
        )

    def apply_bundle(self, name: str, spec: dict[str, Any] | None = None, **job: Any) -> None:
        entry = {"jobName": "app", "command": ["sleep", "1000"], **job}
        self.apply("bundle", name, {"pool": "cloud", "jobs": [entry], **(spec or {})})

    def launched(self, count: int) -> list[SimInstance]:
        return until(lambda: list(self.site.world.instances.values()), lambda instances: len(instances) >= count)

    def boot(self, launched: SimInstance, *flags: str) -> None:
        sent = json.loads(launched.request.user_data)
        encoded = sent["UserData"] if self.kind == "aws" else sent["metadata"]["user_data"]
        name = launched.tags[NODE_TAG]
        instance = Instance(self.fleet.directory / name)
        assert instance.boot(base64.b64decode(encoded).decode())[0] == 0
        own_flags, environment = instance.agent()
        self.fleet.environment |= {"RM_AGENTS": environment["RM_AGENTS"], ENDPOINT_VARIABLE: self.metadata.url}
        devices = self.fleet.directory / "devices.json"
        devices.write_text(json.dumps([GPU]))
        hardware = ("--capacity", "2", "--no-gpus", "--devices", str(devices))
        self.fleet.joined(name, environment["RM_JOIN_TOKEN"], *own_flags, *hardware, *flags)

    def node(self, instance: SimInstance, phase: str) -> dict[str, Any]:
        """Waits for this phase, and returns the node attributes that the scheduler uses."""
        name = f"node/{instance.tags[NODE_TAG]}"
        node = until(lambda: get(self.fleet, name), lambda node: node["status"].get("phase") == phase)
        labels, status = node["metadata"]["labels"], node["status"]
        return {
            "zone": status.get("zone"),
            "fast": "rmctl/cap.fast" in labels,
            "drivers": sorted(key for key in labels.keys() - UNPLANNED if key.startswith("rmctl/driver.")),
            "labels": {key: value for key, value in labels.items() if not key.startswith("rmctl/")},
            "vcpu": status["capacity"]["vcpu"]["total"],
        }

    def condition(self, resource: str, name: str, reason: str) -> str:
        def read() -> list[str]:
            conditions = get(self.fleet, resource).get("status", {}).get("conditions", ())
            return [entry["message"] for entry in conditions if (entry["type"], entry["reason"]) == (name, reason)]

        return until(read)[0]


@pytest.fixture
def provider(request: pytest.FixtureRequest) -> Iterator[Provider]:
    kind = getattr(request, "param", "aws")
    site = CatalogEc2(Threads()) if kind == "aws" else CatalogOci(Threads())
    with ExitStack() as stack:
        metadata = stack.enter_context(metadata_service())
        yield Provider(kind, stack.enter_context(server_of(site)), site, metadata)


@pytest.mark.parametrize("provider", ["aws", "oci"], indirect=True)
def test_the_booted_node_equals_the_planned_node(provider: Provider) -> None:
    provider.apply_tier(containers=True, labels={"team": "video"})
    provider.await_catalog()
    provider.apply_bundle("first", SAME_AZ, requirements={"requiredCapabilities": ["fast"], **HALF_A_T4})
    instances = provider.launched(2)
    assert sorted(instance.request.zone for instance in instances) == ZONES[provider.kind]

    engine = provider.fleet.directory / "docker.sock"
    with fake_engine.served(fake_engine.FakeDocker(), engine):
        for instance in instances:
            planned = provider.node(instance, "booting")
            assert planned == {
                "zone": instance.request.zone,
                "fast": True,
                "drivers": [
                    "rmctl/driver.container",
                    "rmctl/driver.edge",
                    "rmctl/driver.process",
                ],
                "labels": {"team": "video"},
                "vcpu": 2,
            }
            provider.boot(instance, "--engine", f"unix:{engine}")
            assert provider.node(instance, "running") == planned

        provider.condition("bundle/first", "Ready", "AllRunning")
        provider.apply_bundle("second", requirements={"requiredCapabilities": ["fast"], **HALF_A_T4})
        provider.condition("bundle/second", "Ready", "AllRunning")
        assert len(provider.site.world.instances) == 2
        assert "ZoneUnknown" not in provider.fleet.rmctl("events", "--for", "bundle/first").out
        if provider.kind == "aws":
            until(lambda: provider.metadata.requests)
        else:
            assert not provider.metadata.requests


def test_replicas_in_a_zone_that_the_provider_chose_are_reported(provider: Provider) -> None:
    provider.apply_tier(zoned=False)
    provider.apply_bundle("web", {"resiliencePolicy": {"sameAz": "forbid", "sameNode": "forbid"}})
    for instance in provider.launched(2):
        provider.boot(instance, "--engine", "none")
    provider.fleet.rmctl("audit", "capacity")
    message = provider.condition("bundle/web", "ResilienceDegraded", "SameAz")
    assert "both replicas share zone eu-central-1a" in message


def test_an_image_without_the_planned_engine_is_launched_only_once(provider: Provider) -> None:
    provider.apply_tier(containers=True)
    provider.apply_bundle("web", image="nginx:1.27")
    provider.boot(provider.launched(1)[0], "--engine", "none")
    until(lambda: "this node has no container engine); fix the job" in provider.fleet.rmctl("why", "web/app").out)
    assert len(provider.site.world.instances) == 1
