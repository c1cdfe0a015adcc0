"""`count: 0` together with the features that it meets, with all controllers and scripted agents."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.controllers.fleet import drains
from rmctl.resources.canonical_json import Document
from rmctl.store import resources
from tests.fixtures.traffic_fleets import three_node_traffic_fleet  # noqa: F401
from tests.support.api_user import ApiUser
from tests.support.builders import a_bundle, a_job_entry
from tests.support.disruptions import alive, protect, silence
from tests.support.elastic_fleet import a_tier
from tests.support.shop_bundle import declare_lost, delay_stops, service, set_active
from tests.support.traffic_fleet import IP, TrafficFleet

pytestmark = pytest.mark.slow
SHOP, WEB = "bundle/shop", "job/shop/primary/web"
AT_ZERO = ("True", "ScaledToZero", "is scaled to zero: run `rmctl scale shop/web 1` to start it")
REPLICAS = {"resiliencePolicy": {"sameNode": "forbid"}, "failover": {"enabled": True}}


class Shop(ApiUser):
    fleet: TrafficFleet

    def deploy(self, *others: Document, spec: Document | None = None, version: int = 1, **web: Any) -> Any:
        return self.apply(SHOP, a_bundle(a_job_entry("web", env={"V": str(version)}, **web), *others, **spec or {}))

    def deploy_with_migration(self, count: int, version: int, spec: Document) -> None:
        migrate = a_job_entry("migrate", env={"V": f"m{version}"}, runToCompletion=True)
        spec = {**spec, "update": {"minReadySeconds": 1}}
        self.deploy(migrate, count=count, version=version, after={"migrate": "completed"}, spec=spec)

    def resize(self, count: int) -> Any:
        return self.scale(SHOP, "web", count).interrupted

    @property
    def ready(self) -> tuple[str, str, str]:
        ready = self.fleet.get(SHOP).status.conditions[0]
        return ready.status, ready.reason, ready.message

    @property
    def running(self) -> list[str]:
        return sorted(name.removeprefix("shop.").removeprefix("primary.") for name in alive(self.fleet))

    @property
    def versions(self) -> list[str]:
        """The versions with which the agents have started the running instances."""
        instances = alive(self.fleet).values()
        starts = (start for agent in self.fleet.agents.values() for start in agent.starts)
        return sorted(start.spec.env["V"] for start in starts if start.instance in instances)

    @property
    def started(self) -> list[str]:
        """The version of every start so far."""
        return sorted(start.spec.env["V"] for agent in self.fleet.agents.values() for start in agent.starts)


@pytest.fixture
def shop(fleet: TrafficFleet) -> Shop:
    return Shop(fleet)


@pytest.mark.parametrize("spec", [{}, REPLICAS])
def test_it_keeps_only_the_first_job_and_starts_it_again(shop: Shop, spec: Document) -> None:
    shop.deploy(count=2, spec=spec)
    before, uid = shop.running, shop.fleet.get(WEB).uid
    assert len(shop.resize(0).ends) == len(before)
    assert (shop.running, shop.ready) == ([], AT_ZERO)
    assert {(job.spec.job_name, job.status.phase) for job in shop.fleet.list("job")} == {("web", "dormant")}
    assert [each.type for each in shop.fleet.get(SHOP).status.conditions if each.status == "True"] == ["Ready"]
    assert shop.resize(2).job_warnings == ()
    job, active = shop.fleet.get(WEB), shop.fleet.get(SHOP).status.active
    assert (shop.running, shop.ready[1]) == (before, "AllRunning")
    assert (job.uid, job.status.restarts.last_hour) == (uid, 0)
    assert active is None or active.role == "primary"


def test_a_bundle_that_is_created_at_zero_starts_nothing(shop: Shop) -> None:
    shop.deploy(a_job_entry("repair", startMode="manual"), count=0)
    assert ([agent.starts for agent in shop.fleet.agents.values()], shop.ready) == ([[], [], []], AT_ZERO)


def test_it_is_ready_only_once_the_jobs_have_stopped_or_started(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    shop.deploy()
    status = shop.fleet.get(WEB).status
    delay_stops(shop.fleet, status.node, WEB, monkeypatch)
    shop.resize(0)
    assert shop.ready[:2] == ("False", "Stopping")
    shop.resize(1)
    assert shop.ready[0] == "False"
    shop.fleet.exit(WEB, 0)
    assert (shop.running, shop.ready[1]) == (["web"], "AllRunning")


def test_it_keeps_the_first_members_volumes_and_the_shared_ones(shop: Shop) -> None:
    shop.apply(SHOP, a_bundle(service("web", "own", "shared", count=2), volumes=["shared"]))

    def copies() -> list[Any]:
        return [shop.fleet.get(f"volume/shop/primary/{name}").status.current.id for name in ("web/own", "shared")]

    before = copies()
    assert shop.resize(0).volumes == ()
    shop.fleet.advance(30 * 86_400, step=10 * 86_400)
    shop.resize(1)
    assert (shop.running, copies()) == (["web"], before)


@pytest.mark.parametrize("version", [1, 2])
def test_a_protected_job_runs_until_its_protection_ends(shop: Shop, version: int) -> None:
    shop.deploy()
    protect(shop.fleet, WEB, 60)
    before = alive(shop.fleet)
    interrupted = shop.deploy(count=0, version=version).interrupted
    assert (interrupted.ends, interrupted.restarts) == ((), ())
    assert [warning.text.partition(":")[0] for warning in interrupted.job_warnings] == ["will keep running for now"]
    assert (alive(shop.fleet), shop.ready[:2]) == (before, ("False", "Protected"))
    shop.fleet.advance(65, step=5)
    assert (shop.running, shop.ready) == ([], AT_ZERO)


def test_a_new_version_spares_a_protected_job_at_zero_until_its_protection_ends(shop: Shop) -> None:
    shop.deploy()
    protect(shop.fleet, WEB, 60)
    shop.resize(0)
    shop.deploy(count=1, version=2)
    assert shop.versions == ["1"]
    shop.fleet.advance(65, step=5)
    assert (shop.started, shop.ready[1]) == (["1", "2"], "AllRunning")


def test_scaling_up_again_spares_a_protected_job(shop: Shop) -> None:
    shop.deploy()
    protect(shop.fleet, WEB, 60)
    before = alive(shop.fleet)
    shop.resize(0)
    shop.resize(1)
    shop.fleet.advance(65, step=5)
    assert (alive(shop.fleet), shop.ready[1]) == (before, "AllRunning")


@pytest.mark.parametrize("spec", [{}, {**REPLICAS, "update": {"canary": 1}}])
@pytest.mark.parametrize("steps", [[(0, 1), (0, 2), (2, 2)], [(0, 2), (2, 2)], [(0, 1), (2, 2)]])
def test_an_edit_applies_when_it_is_scaled_up(shop: Shop, steps: list[tuple[int, int]], spec: Document) -> None:
    shop.deploy(count=2, spec=spec)
    before = len(shop.running)
    for count, version in steps:
        shop.deploy(count=count, version=version, spec=spec)
        assert count or (shop.running, shop.ready) == ([], AT_ZERO)
    shop.fleet.advance(5)
    assert (shop.versions, shop.ready[1]) == (["2"] * before, "AllRunning")
    assert shop.started == ["1"] * before + ["2"] * before


@pytest.mark.parametrize("spec", [{}, REPLICAS])
@pytest.mark.parametrize("steps", [[(0, 1), (3, 2)], [(0, 2), (3, 2)], [(0, 1), (0, 2), (3, 2)]])
def test_nothing_starts_before_the_new_versions_migration(
    shop: Shop, steps: list[tuple[int, int]], spec: Document
) -> None:
    def migrate() -> None:
        for role in ("backup", "primary")[not spec :]:
            shop.fleet.exit(f"job/shop/{role}/migrate", 0)
        shop.fleet.advance(5)

    replicas = 2 if spec else 1
    shop.deploy_with_migration(1, 1, spec)
    migrate()
    for step in steps:
        shop.deploy_with_migration(*step, spec)
    shop.fleet.advance(30, step=5)
    assert shop.started == sorted(["1", "m1", "m2"] * replicas)
    migrate()
    assert shop.started == sorted(["1", "2", "2", "2", "m1", "m2"] * replicas)


def test_the_old_version_does_not_return_if_it_was_still_stopping(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    shop.deploy()
    delay_stops(shop.fleet, shop.fleet.get(WEB).status.node, WEB, monkeypatch)
    shop.resize(0)
    shop.deploy(count=2, version=2, spec={"update": {"canary": 1}})
    shop.fleet.exit(WEB, 0)
    assert shop.started == ["1", "2", "2"]


@pytest.mark.parametrize("version_at_zero", [1, 2])
def test_a_job_that_was_still_stopping_waits_for_the_migration(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, version_at_zero: int
) -> None:
    shop.deploy_with_migration(1, 1, {})
    shop.fleet.exit("job/shop/primary/migrate", 0)
    shop.fleet.advance(5)
    delay_stops(shop.fleet, shop.fleet.get(WEB).status.node, WEB, monkeypatch)
    shop.deploy_with_migration(0, version_at_zero, {})
    shop.deploy_with_migration(1, 2, {})
    shop.fleet.exit(WEB, 0)
    shop.fleet.advance(30, step=5)
    assert shop.started == ["1", "m1", "m2"]
    shop.fleet.exit("job/shop/primary/migrate", 0)
    assert shop.started == ["1", "2", "m1", "m2"]


@pytest.mark.parametrize("is_scaled_later", [False, True])
def test_only_a_templates_new_version_starts(shop: Shop, is_scaled_later: bool) -> None:
    def template(version: str) -> None:
        shop.apply("template/base", {"env": {"V": version}})

    template("1")
    shop.apply(SHOP, a_bundle(a_job_entry("web", template="base"), update={"canary": 1}))
    shop.resize(0)
    if is_scaled_later:
        template("2")
    else:  # the bundle's next reconcile sees both changes
        base = shop.fleet.get("template/base")
        shop.fleet.store.write(lambda tx: resources.replace(tx, base, document={"env": {"V": "2"}}))
    shop.resize(3)
    assert shop.started == ["1", "2", "2", "2"]


@pytest.mark.parametrize("update", [{"canary": 1}, {"readyTimeoutSeconds": 10}])
@pytest.mark.parametrize("steps", [[(0, 2), (3, 2)], [(3, 2)]])
def test_another_entrys_stopped_rollout_does_not_bring_back_the_old_version(
    shop: Shop, update: Document, steps: list[tuple[int, int]]
) -> None:
    def deploy(api: str, count: int, version: int) -> None:
        shop.deploy(a_job_entry("api", count=2, env={"V": api}), count=count, version=version, spec={"update": update})

    deploy("a", 0, 1)
    shop.fleet.becomes_ready = "canary" in update
    deploy("b", 0, 1)
    shop.fleet.advance(30, step=10)
    assert shop.fleet.get(SHOP).status.rollout.is_in_doubt
    for step in steps:
        deploy("b", *step)
    assert shop.started == ["2", "2", "2", "a", "a", "b"]


def test_an_undo_of_a_version_that_was_applied_at_zero_keeps_the_scaled_count(shop: Shop) -> None:
    shop.deploy()
    shop.resize(0)
    shop.deploy(version=2)
    shop.fleet.becomes_ready = False
    shop.resize(3)
    for _ in range(6):
        if "web" in shop.running:
            shop.fleet.exit(WEB, 1)
        shop.fleet.advance(20, step=5)
    shop.fleet.becomes_ready = True
    result = shop.undo(SHOP)
    shop.fleet.advance(60, step=5)
    assert (result["repeats"], result.get("keptFields"), shop.versions) == (2, ["jobs[web].count"], ["1"] * 3)


def test_an_undo_of_a_persons_scaling_returns_to_zero(shop: Shop) -> None:
    shop.deploy(count=0)
    shop.resize(2)
    shop.undo(SHOP)
    assert shop.ready == AT_ZERO


@pytest.mark.parametrize("spec", [{}, REPLICAS])
def test_it_stops_the_jobs_of_a_halted_rollout_which_can_still_be_undone(shop: Shop, spec: Document) -> None:
    spec = {**spec, "update": {"readyTimeoutSeconds": 10}}
    shop.deploy(count=2, spec=spec)
    before = len(shop.running)
    shop.fleet.becomes_ready = False
    shop.deploy(count=2, version=2, spec=spec)
    shop.fleet.advance(60, step=10)
    assert shop.ready[1] == "RolloutFailed"
    assert shop.resize(0).job_warnings
    assert shop.running == []
    shop.fleet.becomes_ready = True
    shop.undo(SHOP, to=1)
    shop.resize(2)
    assert (shop.versions, shop.ready[1]) == (["1"] * before, "AllRunning")


def test_a_plan_places_only_the_jobs_that_would_run(shop: Shop) -> None:
    shop.deploy()
    assert shop.fleet.plan(shop=a_bundle(a_job_entry("web", count=0))) == []
    shop.resize(0)
    (preview,) = shop.fleet.plan(shop=a_bundle(a_job_entry("web", requirements={"requiredCapacity": 99})))
    assert (preview.job, preview.node) == ("shop/primary/web", None)


def test_an_undo_starts_it_again(shop: Shop) -> None:
    shop.deploy(count=2)
    shop.resize(0)
    shop.undo(SHOP)
    assert shop.running == ["web", "web-2"]


def test_start_and_stop_take_effect_once_it_is_scaled_up(shop: Shop) -> None:
    shop.deploy(count=0)
    set_active(shop.fleet, active=True)
    assert (shop.running, shop.ready) == ([], AT_ZERO)
    shop.resize(1)
    assert shop.running == ["web"]
    set_active(shop.fleet, active=False)
    shop.resize(0)
    shop.resize(1)
    assert (shop.running, shop.ready[1]) == ([], "Dormant")


def test_other_entries_keep_running_and_a_new_dependent_says_why_it_waits(shop: Shop) -> None:
    partner = a_job_entry("cache", coLocateWith=["web"], after={"web": "ready"})
    shop.deploy(partner)
    instance = alive(shop.fleet)["shop.primary.cache"]
    shop.deploy(partner, count=0)
    assert list(alive(shop.fleet).values()) == [instance]
    assert shop.ready == ("True", "AllRunning", "1 of 2 jobs running, 1 dormant; scaled to zero: web")
    shop.deploy(partner, a_job_entry("late", after={"web": "ready"}), count=0)
    assert "shop/web is scaled to zero" in shop.ready[2]
    shop.resize(1)
    assert shop.running == ["cache", "late", "web"]
    assert shop.fleet.get(WEB).status.node == shop.fleet.get("job/shop/primary/cache").status.node


def test_a_job_that_was_only_placed_has_no_exit(shop: Shop) -> None:
    shop.fleet.becomes_ready = False
    for count in (1, 0):
        shop.deploy(a_job_entry("db"), count=count, coLocateWith=["db"], after={"db": "ready"})
    status = shop.fleet.get(WEB).status
    assert (status.phase, status.last_exit) == ("dormant", None)


def test_an_elastic_tier_terminates_its_instance_and_launches_another(shop: Shop) -> None:
    fleet = shop.fleet
    fleet.apply("pool/cloud", {"tiers": [a_tier(idleSeconds=30)]})
    for count in (1, 0, 1):
        fleet.apply(SHOP, a_bundle(a_job_entry("web", count=count), pool="cloud"))
        fleet.advance(240, step=10)
        assert len([node for node in fleet.list("node") if node.spec.pool == "cloud"]) == len(shop.running) == count


def test_a_co_located_job_starts_without_it(shop: Shop) -> None:
    shop.deploy(a_job_entry("cache", coLocateWith=["web"]), count=0)
    assert shop.running == ["cache"]


def test_a_cron_job_finishes_its_run_and_begins_no_other(shop: Shop) -> None:
    shop.deploy(schedule={"cron": "* * * * *"})
    shop.fleet.advance(61, step=10)
    assert shop.resize(0).ends == ()
    assert shop.ready == ("False", "Stopping", "is scaling web to zero: waiting for shop/primary/web to finish its run")
    shop.fleet.exit(WEB, 0)
    shop.fleet.advance(130, step=10)
    assert (shop.running, shop.ready) == ([], AT_ZERO)
    shop.resize(1)
    shop.fleet.advance(61, step=10)
    assert shop.running == ["web"]


def test_a_failed_job_does_not_stall_its_bundle_at_zero(shop: Shop) -> None:
    shop.deploy(requirements={"onRuntimeFailure": "drop"})
    shop.fleet.exit(WEB, 1)
    shop.resize(0)
    assert shop.ready == AT_ZERO


@pytest.mark.parametrize("returns", [True, False])
def test_a_job_on_a_silent_node_is_not_taken_for_stopped(shop: Shop, returns: bool) -> None:
    shop.deploy()
    node = shop.fleet.get(WEB).status.node
    silence(shop.fleet, node)
    shop.resize(0)
    assert shop.ready[:2] == ("Unknown", "NodeSilent")
    if returns:
        shop.fleet.unheard.clear()
        shop.fleet.advance(10)
    else:
        declare_lost(shop.fleet, node)
    assert (shop.running, shop.ready) == ([], AT_ZERO)


def test_it_does_not_hold_up_a_drain(shop: Shop) -> None:
    shop.deploy(migrationStrategy="overlap")
    node = shop.fleet.get(WEB).status.node
    shop.fleet.becomes_ready = False
    shop.fleet.write(lambda tx: drains.request(tx, node, {}))
    shop.resize(0)
    shop.fleet.advance(5)
    assert (shop.running, shop.fleet.get(f"drain/{node}").status.phase) == ([], "done")


def test_its_address_is_unused(shop: Shop) -> None:
    shop.fleet.apply("address/vip", {"ip": IP})
    for count, reason in ((1, "Held"), (0, "Unused"), (1, "Held")):
        shop.deploy(count=count, address="vip")
        shop.fleet.advance(5)
        assert shop.fleet.condition("address/vip")[0] == reason


def test_its_address_is_a_problem_once_it_is_scaled_up_and_cannot_start(shop: Shop) -> None:
    shop.fleet.apply("address/vip", {"ip": IP})
    for count, reason in ((0, "Unused"), (1, "NoBackend")):
        shop.deploy(count=count, address="vip", nodeSelector="rack=none")
        shop.fleet.advance(5)
        assert shop.fleet.condition("address/vip")[0] == reason


def test_its_route_knows_why_it_has_no_backend(shop: Shop) -> None:
    shop.deploy(count=0, routes=[{"host": "shop.test", "tls": False}], requirements={"requiredHostPorts": ["80/tcp"]})
    (route,) = shop.fleet.list("route")
    assert (route.spec.scaled_to_zero, route.spec.backends) == (True, ())
    shop.resize(1)
    assert not shop.fleet.list("route")[0].spec.scaled_to_zero
