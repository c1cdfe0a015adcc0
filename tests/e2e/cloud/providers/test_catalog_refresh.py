"""The catalog refresh task with the real controllers and store, against a local EC2."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from rmctl.cli.server.clouds import catalog_sources
from rmctl.controllers.cloud.outdated import find_difference
from rmctl.controllers.cloud.provider_requests import MachineRequest
from rmctl.controllers.cloud.supply import Supply
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.manager import Manager
from rmctl.controllers.planning.replay import replay
from rmctl.controllers.providers.machines.audit import MachineAudit
from rmctl.controllers.providers.machines.catalog_refresh import CatalogRefresh
from rmctl.controllers.providers.machines.cloud import tags_of
from rmctl.controllers.providers.machines.driver import MachineDriver
from rmctl.controllers.registry import CONTROLLERS, WATCHES
from rmctl.controllers.scheduling.settings import Scheduling
from rmctl.resources import conditions
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Inventory, NodeFacts
from rmctl.resources.resource import ManagedResource
from rmctl.store import catalogs, events, nodes, resources
from rmctl.store.capacity import machines
from rmctl.store.maintenance import memory_audit
from rmctl.store.store import Store
from tests.fixtures.providers import ec2_with_catalog  # noqa: F401
from tests.support import postgres
from tests.support.builders import POOL, a_bundle, a_job_entry
from tests.support.catalog_sites import AMI, DEBIAN, NEWER_AMI, REGION, ZONES, CatalogEc2, denied
from tests.support.cloud_sites import ec2_error
from tests.support.cloud_stage import FLEET, Clouds
from tests.support.fake_environment import FakeClock
from tests.support.waiting import until

STOCK = {"stockImage": "debian-12", "install": {"url": "https://example.com/rmctl.whl", "sha256": "0" * 64}}
DISCOVERED = {"instanceTypes": ["m6i.large", "m6i.xlarge"], "machine": STOCK}
M5 = {"instanceType": "m5.large", "totalCapacity": 2, "totalCores": 2}
DECLARED = {"candidateInstanceTypes": [M5], "machine": {"image": AMI}}
AWS = frozenset({"aws"})
JOB = Ref("job", "b.primary.web", "default")


class Server:
    """Runs the controllers, which record launches but never send them. Tests call `refresh` or start the task."""

    def __init__(self, store: Store, clock: FakeClock, clouds: Clouds, stack: ExitStack) -> None:
        self.store, self.clock = store, clock
        stack.callback(store.close)
        scheduling = Scheduling(clouds=AWS, catalogs=AWS, regions={"aws": REGION}, agents="server:7444")
        controllers = {controller.kind: controller for controller in CONTROLLERS}
        self.manager = Manager(store, clock, controllers, [], scheduling=scheduling)
        self.manager.start()
        stack.callback(self.manager.stop)
        self.task = CatalogRefresh(store, clock, catalog_sources([clouds.client("aws")]))
        stack.callback(self.task.stop)

    def refresh(self, after: float = 0.0) -> float:
        self.clock.time += after
        return self.task.refresh("aws")

    def apply(self, ref: Ref, spec: dict[str, Any]) -> None:
        def write(tx: Any) -> object:
            old = resources.find(tx, ref)
            return resources.create(tx, ref, spec) if old is None else resources.replace(tx, old, document=spec)

        self.store.write(write)

    def apply_pool(self, *tiers: dict[str, Any]) -> None:
        names = ("cloud", "fallback")
        common = {"kind": "aws", "scaleOut": "elastic"}
        self.apply(
            POOL, {"tiers": [{"name": name, **common, **tier} for name, tier in zip(names, tiers, strict=False)]}
        )

    def run_job(self, bundle: str = "b", policy: dict[str, str] | None = None, **requirements: Any) -> None:
        fields = {} if policy is None else {"resiliencePolicy": policy}
        self.apply(Ref("bundle", bundle, "default"), a_bundle(a_job_entry(requirements=requirements), **fields))

    def condition(self, ref: Ref, kind: str, reason: str) -> str:
        """Wait for the condition to have this reason, and return its message."""

        def read() -> conditions.Condition | None:
            with self.store.read() as tx:
                resource = resources.find(tx, ref)
            return None if resource is None else conditions.find(resource.status.conditions, kind)

        return until(read, lambda condition: condition is not None and condition.reason == reason).message

    def launched(self, count: int = 1) -> tuple[ManagedResource[Any, Any], ...]:
        def read() -> tuple[ManagedResource[Any, Any], ...]:
            with self.store.read() as tx:
                return resources.list_all(tx, "node")

        return until(read, lambda listed: len(listed) >= count)

    def stored(self) -> catalogs.StoredCatalog | None:
        with self.store.read() as tx:
            return catalogs.find(tx, POOL.name, "cloud")

    def replays(self) -> list[tuple[bool | None, str]]:
        with self.store.read() as tx:
            records = events.list_for(tx, JOB)
            replays = (replay(tx, record.id, self.manager.fleet) for record in sorted(records, key=lambda e: e.id))
            return [(result.equal, result.reason) for result in replays if result is not None]


@pytest.fixture
def server(tmp_path: Path, clouds: Clouds, ec2: CatalogEc2) -> Iterator[Server]:
    with ExitStack() as stack:
        clock = FakeClock()
        yield Server(Store.open(tmp_path, clock, WATCHES, synchronous="OFF"), clock, clouds, stack)


def test_a_job_waits_for_the_first_catalog_instead_of_falling_to_the_next_tier(server: Server) -> None:
    server.apply_pool(DISCOVERED, DECLARED)
    server.run_job()
    waiting = server.condition(JOB, "Unschedulable", "NoFit")
    assert "it is waiting for aws to report its instance types and prices" in waiting
    assert "tier cloud is tried first" in waiting
    server.refresh()
    (node,) = server.launched()
    assert (node.spec.tier, node.spec.instance_type, node.spec.instance.machine.image) == ("cloud", "m6i.large", AMI)
    assert memory_audit.verify(server.store.writer) == ()


def test_a_failed_first_lookup_lets_the_next_tier_launch(server: Server, ec2: CatalogEc2) -> None:
    ec2.errors["GetProducts"] = denied("GetProducts")
    server.apply_pool(DISCOVERED, DECLARED)
    server.run_job()
    server.refresh()
    assert [node.spec.tier for node in server.launched()] == ["fallback"]


def test_a_changed_tier_is_not_launched_from_its_old_catalog(server: Server, ec2: CatalogEc2) -> None:
    server.apply_pool(DISCOVERED)
    server.refresh()
    ec2.spot_history = [("m6i.xlarge", ZONES[0], 0.05, "1970-01-01T00:00:00Z")]
    server.apply_pool({**DISCOVERED, "launchMode": "spot"})
    server.run_job()
    server.condition(JOB, "Unschedulable", "NoFit")
    server.refresh()
    shape = server.launched()[0].spec.instance.shape
    assert (shape.instance_type, shape.price_per_hour) == ("m6i.xlarge", 0.05)


def test_decisions_replay_with_the_catalog_that_they_used(
    server: Server, ec2: CatalogEc2, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(catalogs, "RETAINED_REVISIONS", 2)
    server.apply_pool(DISCOVERED)
    server.run_job()
    server.condition(JOB, "Unschedulable", "NoFit")
    server.refresh(after=1)
    server.launched()
    ec2.prices["m6i.large"] = 5
    server.refresh(after=3600)
    assert server.replays()[:2] == [(True, ""), (True, "")]
    ec2.prices["m6i.large"] = 6
    server.refresh(after=3600)
    assert server.replays()[1] == (None, "the catalog that it used is no longer retained")


def test_a_catalog_is_refreshed_hourly_and_a_failure_is_retried_with_backoff(server: Server, ec2: CatalogEc2) -> None:
    server.apply_pool(DISCOVERED)
    assert server.refresh() == 3600
    first, calls = server.stored().catalog, len(ec2.actions)
    assert (server.refresh(after=3599), len(ec2.actions)) == (1, calls)
    assert (server.refresh(after=1), server.stored().catalog.revision) == (3600, first.revision)
    ec2.errors["GetProducts"] = denied("GetProducts")
    assert [server.refresh(after) for after in (3600, 5, 10)] == [5, 10, 20]
    failed = server.stored().catalog
    assert (failed.types, failed.refreshed_at) == (first.types, first.refreshed_at + 3600)
    assert server.condition(POOL, "CatalogDegraded", "LookupFailed") == (
        "tier cloud: pricing:GetProducts: AccessDeniedException: no policy allows the action; "
        "using the last known prices"
    )
    ec2.errors.clear()
    server.apply_pool({**DISCOVERED, "maxNodes": 9})
    assert server.refresh() == 3600
    server.condition(POOL, "CatalogDegraded", "Recovered")


def test_a_backup_is_launched_in_a_subnet_of_another_zone(server: Server, ec2: CatalogEc2) -> None:
    subnets = [ec2.subnet_in(zone) for zone in ZONES[:2]]
    server.apply_pool({**DECLARED, "machine": {"image": AMI, "subnets": subnets}})
    server.run_job(policy={"sameAz": "forbid"})
    server.condition(JOB, "Unschedulable", "NoFit")
    server.refresh()
    locations = sorted((node.spec.zone, node.spec.subnet) for node in server.launched(2))
    assert (locations, ec2.actions) == (list(zip(ZONES[:2], subnets, strict=True)), ["ec2:DescribeSubnets"])


@pytest.mark.parametrize("error", [(503, "RequestLimitExceeded"), (500, "InternalError")])
def test_launches_wait_for_the_retry_of_a_subnet_lookup(
    server: Server, ec2: CatalogEc2, error: tuple[int, str]
) -> None:
    subnets = [ec2.subnet_in(zone) for zone in ZONES[:2]]
    ec2.errors["DescribeSubnets"] = ec2_error(*error, "try again")
    server.apply_pool({**DECLARED, "machine": {"image": AMI, "subnets": subnets}})
    retry_seconds = server.refresh()
    server.run_job(policy={"sameAz": "forbid"})
    assert "waiting for aws to report its subnets' zones" in server.condition(JOB, "Unschedulable", "NoFit")
    ec2.errors.clear()
    server.refresh(after=retry_seconds)
    assert sorted(node.spec.zone for node in server.launched(2)) == list(ZONES[:2])


def test_launches_stop_waiting_for_a_subnet_lookup_that_keeps_failing(server: Server, ec2: CatalogEc2) -> None:
    ec2.errors["DescribeSubnets"] = ec2_error(503, "RequestLimitExceeded", "try again")
    server.apply_pool({**DECLARED, "machine": {"image": AMI, "subnets": ["subnet-1"]}})
    server.run_job()
    server.refresh(after=server.refresh(after=server.refresh()))
    assert [(node.spec.subnet, node.spec.zone) for node in server.launched()] == [("subnet-1", None)]


def test_a_pool_without_catalog_permissions_still_launches_and_reports_the_error(
    server: Server, ec2: CatalogEc2
) -> None:
    ec2.errors["DescribeSubnets"] = denied("DescribeSubnets")
    server.apply_pool({**DECLARED, "machine": {"image": AMI, "subnets": ["subnet-1"]}})
    server.run_job()
    server.refresh()
    assert [(node.spec.subnet, node.spec.zone) for node in server.launched()] == [("subnet-1", None)]
    assert server.condition(POOL, "CatalogDegraded", "LookupFailed") == (
        "tier cloud: ec2:DescribeSubnets: UnauthorizedOperation: You are not authorized to perform this operation; "
        "instances can still be launched, but not in a specific zone"
    )


def test_a_tier_that_declares_everything_makes_no_call(server: Server, ec2: CatalogEc2) -> None:
    server.apply_pool(DECLARED)
    server.run_job()
    server.launched()
    server.refresh()
    assert (ec2.actions, server.stored()) == ([], None)


def test_the_memory_that_an_instance_reports_replaces_the_estimate_until_the_image_changes(
    server: Server, ec2: CatalogEc2
) -> None:
    def memory() -> int:
        return server.stored().catalog.offering("m6i.large").shape.memory_mib

    server.task.start()
    server.apply_pool(DISCOVERED)
    server.run_job()
    (node,) = server.launched()
    assert memory() == 7577
    facts = NodeFacts(node.name, "boot", Inventory(2000, 2, 7800), server.clock.time, connected=True)
    server.store.write(lambda tx: (nodes.put_facts(tx, facts), resources.enqueue_by_uid(tx, node.uid)))
    until(lambda: memory() == 7800)
    server.run_job("large", requiredMemoryMiB=7800, requiredCapacity=2)
    assert [node.spec.instance_type for node in server.launched(2)] == ["m6i.large"] * 2
    ec2.parameters[DEBIAN] = NEWER_AMI
    server.apply_pool({**DISCOVERED, "machine": {**STOCK, "tags": {"image": "2"}}})
    until(lambda: server.stored().catalog.image == NEWER_AMI)
    assert memory() == 7577


def test_a_new_release_of_a_stock_image_makes_no_instance_outdated(server: Server, ec2: CatalogEc2) -> None:
    """Karpenter's issue 6952: every node was replaced overnight."""

    def difference() -> str | None:
        with server.store.read() as tx:
            supply = Supply.of(FleetReader(tx, server.manager.fleet, 0.0), POOL.name)
            return find_difference(node, resources.get(tx, POOL).spec, supply, tx.now)

    server.apply_pool(DISCOVERED)
    server.refresh()
    server.run_job()
    (node,) = server.launched()
    ec2.parameters[DEBIAN] = NEWER_AMI
    server.refresh(after=3600)
    assert difference() is None
    server.apply_pool({**DISCOVERED, "machine": {**STOCK, "tags": {"image": "2"}}})
    assert difference() is None
    server.refresh()
    assert difference() == "its tier's machine.image has changed"


def test_a_spare_pool_waits_for_a_discovered_type(server: Server) -> None:
    spares = Ref("spare-pool", POOL.name)
    server.apply_pool(DISCOVERED)
    server.apply(
        spares, {"pool": POOL.name, "targetCount": 1, "shape": {"instanceType": "m6i.xlarge", "region": REGION}}
    )
    server.refresh()
    assert [node.spec.instance_type for node in server.launched()] == ["m6i.xlarge"]


def test_an_adopted_instance_of_a_discovered_type_counts_with_its_price(server: Server, clouds: Clouds) -> None:
    server.apply_pool(DISCOVERED)
    server.refresh()
    cloud = clouds.client("aws")
    request = MachineRequest(
        node="m7", pool=POOL.name, tier="cloud", region=REGION, instance_type="m6i.large", image=AMI
    )
    cloud.launch("token", request, tags_of(FLEET, "forgotten:run/1", request))
    driver = MachineDriver(cloud, server.clock, fleet=FLEET, join_token=str)
    MachineAudit(server.store, server.clock, [driver]).settle()
    with server.store.read() as tx:
        assert machines.hourly_cost(tx, POOL.name) == 0.096


def test_the_catalog_is_deleted_with_its_tier_or_pool(server: Server) -> None:
    server.apply_pool(DISCOVERED)
    server.refresh()
    server.apply_pool(DECLARED)
    server.refresh()
    assert server.stored() is None
    server.apply_pool(DISCOVERED)
    server.refresh()
    assert server.stored() is not None
    server.store.write(lambda tx: resources.request_deletion(tx, resources.get(tx, POOL)))
    until(lambda: server.stored() is None)


def test_a_lookup_is_discarded_if_the_tier_changes_while_it_runs(server: Server, ec2: CatalogEc2) -> None:
    class Changing(dict[str, str]):
        def __getitem__(self, name: str) -> str:
            server.apply_pool({**DISCOVERED, "instanceTypes": ["m6i.large"]})
            return AMI

    ec2.parameters = Changing(ec2.parameters)
    server.apply_pool(DISCOVERED)
    assert (server.refresh(), server.stored()) == (0, None)


@pytest.mark.needs("postgres")
def test_two_servers_share_one_refresh_and_the_first_pinned_image(
    tmp_path: Path, clouds: Clouds, ec2: CatalogEc2
) -> None:
    """The second server's lookup finishes first, while the first server's lookup is returning a newer image."""

    class Overtaken(dict[str, str]):
        def __getitem__(self, name: str) -> str:
            ec2.parameters = {DEBIAN: AMI}
            second.refresh("aws")
            return NEWER_AMI

    with ExitStack() as stack:
        url, clock = postgres.url_of(tmp_path), FakeClock()
        first = Server(postgres.open_store(url, tmp_path / "first", clock), clock, clouds, stack)
        other_store = postgres.open_store(url, tmp_path / "second", clock)
        stack.callback(other_store.close)
        second = CatalogRefresh(other_store, clock, catalog_sources([clouds.client("aws")]))
        first.apply_pool(DISCOVERED)
        first.run_job()
        ec2.parameters = Overtaken(ec2.parameters)
        first.refresh()
        assert (first.stored().catalog.image, first.launched()[0].spec.instance.machine.image) == (AMI, AMI)
        ec2.prices["m6i.large"] = 5
        clock.time += 3600
        second.refresh("aws")
        calls = len(ec2.actions)
        assert (first.refresh(), len(ec2.actions)) == (3600, calls)
        first.run_job("later", requiredCapacity=2)
        until(lambda: "m6i.xlarge" in {node.spec.instance_type for node in first.launched()})
