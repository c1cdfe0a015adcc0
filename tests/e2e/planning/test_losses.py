"""Predicted losses and the `survive` promise, with all controllers, scripted agents and the local EC2 server."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from rmctl.api.http.pages.parts.losses import read_losses
from rmctl.cli.views.losses import loss_lines
from rmctl.controllers.fleet import drains
from rmctl.controllers.planning.loss_forecast import Forecaster
from rmctl.controllers.planning.loss_preview import Loss, NothingToLose, preview_loss
from rmctl.controllers.planning.survival_sweep import SurvivalSweeper
from rmctl.resources.kinds.volume import Backup
from rmctl.resources.model import updated
from rmctl.resources.names import Ref
from rmctl.store import changes, resources
from rmctl.store.auth import secrets
from tests.fixtures.controller_fleets import empty_fleet  # noqa: F401
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.cloud_stage import Clouds
from tests.support.elastic_fleet import BOOT_SECONDS, FIXED, ZONES, ElasticFleet, a_tier
from tests.support.improving import DATABASE, POOL, XLARGE, nodes_of, run
from tests.support.previews import run_previews, sandbox_of
from tests.support.traffic_fleet import traffic_fleet

SPREAD = [{**FIXED, "packingStrategy": "spread"}]
ASSUMED = "the node stops responding for good, and no server fails with it"
SURVIVES = f"would survive losing any node, assuming that {ASSUMED}"
LATE_BOOT = "no job in a/web will be ready if no new instance has booted when the drain ends in 10m"


def set_up(fleet: ElasticFleet, nodes: int, vcpu: int = 4, zones: Sequence[str] = "", **pool: Any) -> None:
    fleet.apply(POOL, a_pool(**pool))
    for number in range(nodes):
        fleet.join(f"n{number + 1}", vcpu, zone=zones[number % len(zones)] if zones else "")


def targets(loss: Any) -> dict[str, str | None]:
    return {job["job"]: job.get("target") for job in loss["jobs"]}


def lines(loss: Any) -> list[str]:
    return [" ".join(line.split()) for line in loss_lines(loss)]


def survives(fleet: ElasticFleet, sweeper: SurvivalSweeper | None = None) -> Any:
    (sweeper or SurvivalSweeper(fleet.store, fleet.clock, fleet.manager.fleet)).step()
    fleet.advance(1)
    return fleet.condition(POOL, "Survives")


@pytest.mark.parametrize(("cpu_seconds", "pause"), [(0.0, 1.0), (0.5, 9.5)])
def test_only_a_sweeps_cpu_time_delays_the_next_one(fleet: ElasticFleet, cpu_seconds: float, pause: float) -> None:
    busy_machine = SimpleNamespace(
        monotonic=count(step=3).__next__, cpu_seconds=count(step=cpu_seconds).__next__, signal=fleet.clock.signal
    )
    assert SurvivalSweeper(fleet.store, busy_machine, fleet.manager.fleet).step() == pause


def test_one_node_is_survived_two_leave_jobs_down_and_three_engage_the_brake(fleet: ElasticFleet) -> None:
    set_up(fleet, 10, vcpu=12, tiers=SPREAD)
    for name in "ab":
        run(fleet, name, count=50)
    assert set(Counter(nodes_of(fleet).values()).values()) == {10}
    one, two, three = (fleet.lose(*(f"node/n{number + 1}" for number in range(lost))) for lost in (1, 2, 3))
    assert Counter((job["outcome"], job["backAfterSeconds"]) for job in one["jobs"]) == {("back", 60): 10}
    assert Counter(job["outcome"] for job in two["jobs"]) == {"back": 16, "down": 4}
    braked = "the brake stops recovery while 3 of 10 nodes are silent"
    braked += " (`brake.lostFraction: 0.3` in pool local would allow it)"
    assert Counter(job["reason"] for job in three["jobs"]) == {braked: 30}
    fleet.disconnect("n1")
    fleet.advance(65, step=5)
    assert targets(one).items() <= nodes_of(fleet).items()


def test_the_largest_job_recovers_first(fleet: ElasticFleet) -> None:
    set_up(fleet, 1, tiers=SPREAD)
    run(fleet, "a")
    run(fleet, "b", 3)
    fleet.join("n2", 3)
    fleet.join("n3", 1)
    assert targets(fleet.lose("node/n1")) == {"a/primary/web": "n3", "b/primary/web": "n2"}


def test_nodes_that_fail_together_recover_in_one_order(fleet: ElasticFleet) -> None:
    set_up(fleet, 2, zones="a", survive={"zones": 1})
    run(fleet, "low", 3)
    fleet.apply("bundle/high", a_bundle(a_job_entry(requirements={"requiredCapacity": 3}), priority=100))
    fleet.join("n3", 4, zone="b")
    predicted = targets(fleet.lose("zone=a"))
    for node in ("n1", "n2"):
        fleet.disconnect(node)
        fleet.advance(4)
    fleet.advance(60)
    assert predicted == nodes_of(fleet) == {"high/primary/web": "n3", "low/primary/web": None}


def test_the_brake_is_not_blamed_for_jobs_that_would_stay_down_anyway(fleet: ElasticFleet) -> None:
    set_up(fleet, 4)
    for name, entry in {"free": {}, "held": {"onDisconnect": "hold"}, "pinned": {"node": "n1"}}.items():
        run(fleet, name, **entry)
    for node in ("n2", "n3"):
        fleet.disconnect(node)
    fleet.advance(20, step=5)
    advice = "including n2, n3 (if a node will not return, run `rmctl node lost NODE`)"
    assert [job["reason"] for job in fleet.lose("node/n1")["jobs"]] == [
        f"the brake stops recovery while 3 of 4 nodes are silent, {advice}",
        "onDisconnect is hold",
        "it is pinned to n1",
    ]


def test_an_array_is_shown_with_the_nodes_of_its_new_slots(fleet: ElasticFleet) -> None:
    set_up(fleet, 1, vcpu=2)
    run(fleet, "sweep", count=2, tasks={"total": 9})
    fleet.join("n2", 1)
    fleet.join("n3", 1)
    assert lines(fleet.lose("node/n1"))[1] == "sweep/primary/web 30m n2, n3"


def test_a_lowered_timeout_is_not_assumed_before_the_agent_knows_it(fleet: ElasticFleet) -> None:
    set_up(fleet, 2)
    run(fleet, "a")
    fleet.apply(POOL, {"disconnect": {"lostSeconds": 30}})
    assert lines(fleet.lose("node/n1"))[1:] == [
        "a/primary/web 1m n2",
        f"Assumes that {ASSUMED}.",
        "Assumes 1m to declare the node lost and no image pulls.",
    ]


def test_a_drain_preview_waits_for_a_peer_that_is_about_to_restart(fleet: ElasticFleet) -> None:
    set_up(fleet, 3)
    run(fleet, "a", count=2)
    node = nodes_of(fleet)["a/primary/web"]
    fleet.exit("job/a/primary/web-2", 1)
    assert [job["fits"] for job in fleet.preview_drain(node)["jobs"]] == [True]


@pytest.mark.parametrize("pin", [DATABASE, {"node": "n1"}], ids=["volume", "node"])
def test_a_pinned_job_stays_up_when_a_drain_moves_a_job_whose_address_it_uses(fleet: ElasticFleet, pin: Any) -> None:
    set_up(fleet, 1)
    fleet.apply("bundle/a", a_bundle(a_job_entry(env={"API": "${job.api.address}"}, **pin), a_job_entry("api")))
    fleet.join("n2")
    assert targets(fleet.preview_drain("n1")) == {"a/primary/api": "n2", "a/primary/web": None}
    fleet.write(lambda tx: drains.request(tx, "n1", {}))
    fleet.advance(10)
    assert (nodes_of(fleet), fleet.is_running()) == ({"a/primary/api": "n2", "a/primary/web": "n1"}, True)
    assert (fleet.agents["n1"].starts[-1].attempt, fleet.get("job/a/primary/web").status.resuming) == (2, False)


def test_a_job_that_fits_nowhere_else_stays_up_when_a_drain_moves_its_peer(fleet: ElasticFleet) -> None:
    set_up(fleet, 1)
    web = a_job_entry(env={"API": "${job.api.address}"}, requirements={"requiredCapacity": 1.5})
    fleet.apply("bundle/a", a_bundle(web, a_job_entry("api", requirements={"requiredCapacity": 0.5})))
    fleet.join("n2", 1)
    assert targets(fleet.preview_drain("n1")) == {"a/primary/api": "n2", "a/primary/web": None}
    fleet.write(lambda tx: drains.request(tx, "n1", {}))
    fleet.advance(10)
    assert (nodes_of(fleet), fleet.is_running()) == ({"a/primary/api": "n2", "a/primary/web": "n1"}, True)
    assert fleet.agents["n1"].starts[-1].attempt == 2
    fleet.join("n3")
    fleet.wait(lambda: nodes_of(fleet)["a/primary/web"] == "n3", 600)


def test_a_pending_job_is_reconciled_when_an_agent_reconnects_after_a_server_restart(fleet: ElasticFleet) -> None:
    set_up(fleet, 2)
    run(fleet, "a", 8)
    late = fleet.agents.pop("n2")
    fleet.restart_server()
    fleet.advance(1)
    before = fleet.get("job/a/primary/web").status.plans
    fleet._connect(late)
    fleet.advance(1)
    assert fleet.get("job/a/primary/web").status.plans == before + 1


@pytest.mark.parametrize("boots", [True, False])
def test_launch_tier_uses_one_new_instance_and_terminates_it_unattended(fleet: ElasticFleet, boots: bool) -> None:
    set_up(fleet, 1, tiers=[FIXED, a_tier("first"), a_tier("second", idleSeconds=0)])
    requirements = {"onRuntimeFailure": "drop"}
    run(fleet, "a", launchTier="second", exclusive=True, singleUse=True, requirements=requirements)
    (machine,) = fleet.cloud.live_instances
    machine.boots = boots
    assert fleet.get(f"node/{nodes_of(fleet)['a/primary/web']}").spec.tier == "second"
    if boots:
        fleet.wait(fleet.is_running, 600)
        fleet.exit("job/a/primary/web", 0)
    fleet.advance(1800, step=60)
    assert (list(fleet.cloud.live_instances), fleet.get("job/a/primary/web").status.node) == ([], None)


def test_a_plan_says_which_jobs_wait_for_the_canary(fleet: ElasticFleet) -> None:
    set_up(fleet, 2)
    run(fleet, "a", count=2)
    changed = a_bundle(a_job_entry(count=2, env={"V": "2"}), update={"canary": 1, "minReadySeconds": 1})
    assert [job.waits_for for job in fleet.plan(a=changed)] == ["", "`rmctl promote bundle/a`"]


@pytest.mark.parametrize("policy", ["replace", "stop"])
def test_co_located_jobs_leave_a_lost_node_together(fleet: ElasticFleet, policy: str) -> None:
    set_up(fleet, 1)
    sidecar = a_job_entry("sidecar", coLocateWith=["web"], onDisconnect=policy)
    fleet.apply("bundle/a", a_bundle(a_job_entry(), sidecar))
    fleet.join("n2", 1)
    fleet.join("n3", 2)
    predicted = targets(fleet.lose("node/n1"))
    fleet.disconnect("n1")
    fleet.advance(65, step=5)
    assert predicted == nodes_of(fleet) == {"a/primary/sidecar": "n3", "a/primary/web": "n3"}


def test_a_job_keeps_its_turn_when_its_fenced_partner_has_not_left_yet(fleet: ElasticFleet) -> None:
    set_up(fleet, 1)
    first = a_job_entry("a", requirements={"requiredCapacity": 2})
    partner = a_job_entry("b", coLocateWith=["a"], onDisconnect="stop", requirements={"requiredCapacity": 0.5})
    fleet.apply("bundle/group", a_bundle(first, partner))
    fleet.apply("bundle/small", a_bundle(a_job_entry(requirements={"requiredCapacity": 1})))
    fleet.join("n2", 3)
    fleet.disconnect("n1")
    fleet.advance(65, step=5)
    assert nodes_of(fleet)["group/primary/a"] == nodes_of(fleet)["group/primary/b"] == "n2"


def test_co_located_jobs_leave_a_refused_launch_together(fleet: ElasticFleet) -> None:
    tier = a_tier("cloud", candidateInstanceTypes=[XLARGE], zones=list(ZONES[:2]))
    set_up(fleet, 1, vcpu=8, zones=[ZONES[0]], tiers=[FIXED, tier])
    first = a_job_entry("a", requirements={"requiredCapacity": 3})
    partner = a_job_entry("b", coLocateWith=["a"], requirements={"requiredCapacity": 1})
    fleet.apply("bundle/group", a_bundle(first, partner))
    run(fleet, "small")
    assert [job["outcome"] for job in fleet.lose(f"zone={ZONES[0]}")["jobs"]] == ["back"] * 3


def test_the_promise_knows_that_a_held_job_keeps_its_replica_in_its_zone(fleet: ElasticFleet) -> None:
    set_up(fleet, 1, zones="a", survive={"nodes": 1})
    jobs = a_job_entry("held", onDisconnect="hold"), a_job_entry()
    fleet.apply("bundle/a", a_bundle(*jobs, intraReplicaPlacement={"sameAz": "hard"}))
    fleet.join("n2", 4, zone="b")
    assert targets(fleet.lose("node/n1")) == {"a/primary/held": None, "a/primary/web": None}
    assert survives(fleet)[0] == "NoRoom"


def test_jobs_that_cannot_recover_stay_down_with_their_reasons_and_are_not_covered(fleet: ElasticFleet) -> None:
    set_up(fleet, 1, survive={"nodes": 1})
    run(fleet, "db", **DATABASE)
    run(fleet, "drop", requirements={"onRuntimeFailure": "drop"})
    run(fleet, "hold", onDisconnect="hold")
    fleet.join("n2", 4)
    assert lines(fleet.lose("node/n1")) == [
        "JOB BACK AFTER ON",
        'db/primary/web stays down its volume "data" is on n1',
        "drop/primary/web stays down lost with n1; onRuntimeFailure is drop",
        "hold/primary/web stays down onDisconnect is hold",
        "left without a ready job: db/web, drop/web, hold/web",
        "volume/db/primary/web/data is on n1; it has no backup",
        f"Assumes that {ASSUMED}.",
        "Assumes 1m to declare the node lost and no image pulls.",
    ]
    uncovered = "not covered, and would stay down: db/primary/web, drop/primary/web, hold/primary/web"
    assert survives(fleet) == ("HasCapacity", f"{SURVIVES}; {uncovered}")


def test_a_loss_says_how_old_the_last_backup_is(fleet: ElasticFleet) -> None:
    set_up(fleet, 1)
    run(fleet, "db", **DATABASE)
    (volume,) = fleet.list("volume")
    status = updated(volume.status, last_backup=Backup(id="1", at=fleet.clock.time - 600))
    fleet.write(lambda tx: resources.replace_status(tx, volume, status))
    assert "volume/db/primary/web/data is on n1; its last backup is 10m old" in lines(fleet.lose("node/n1"))


def test_a_loss_uses_the_spare_and_then_launches(fleet: ElasticFleet) -> None:
    tier = a_tier("cloud", candidateInstanceTypes=[XLARGE])
    set_up(fleet, 1, vcpu=8, tiers=[FIXED, tier], survive={"nodes": 1})
    for name in ("enc", "mux"):
        run(fleet, name, 4, requirements={"onRuntimeFailure": "preferSpare"})
    shape = {"instanceType": "c6i.xlarge", "region": "eu-central-1"}
    fleet.apply("spare-pool/local", {"pool": "local", "targetCount": 1, "shape": shape})
    fleet.advance(BOOT_SECONDS + 2)
    (spare,) = (node.name for node in fleet.list("node") if node.name != "n1")
    assert lines(fleet.lose("node/n1")) == [
        "JOB BACK AFTER ON",
        f"enc/primary/web 1m {spare} (spare)",
        "mux/primary/web 6m a new c6i.xlarge in tier cloud",
        "launches: 2 instances, 0.34 per hour; 1 replaces a spare",
        f"Assumes that {ASSUMED}.",
        "Assumes 1m to declare the node lost, 5m to boot, instances in stock and no image pulls.",
    ]
    assert (survives(fleet)[0], len(fleet.cloud.instances)) == ("HasCapacity", 1)
    fleet.apply(POOL, {"survive": {"nodes": 1, "launch": False}})
    assert survives(fleet)[0] == "NoRoom"
    assert set(targets(fleet.lose("node/n1", "tier=cloud")).values()) == {None}


def test_the_promise_follows_the_jobs(fleet: ElasticFleet) -> None:
    set_up(fleet, 3, survive={"nodes": 1})
    assert fleet.condition(POOL, "Survives")[0] == "NotYet"
    run(fleet, "a", count=8)
    assert survives(fleet) == ("HasCapacity", SURVIVES)
    run(fleet, "b")
    (job,) = (job for job in fleet.lose("node/n1")["jobs"] if job["outcome"] == "down")
    message = f"would not survive losing n1 (or 2 other nodes): {job['job']} would stay down: {job['reason']}"
    message += ". See `rmctl plan --lose node/n1`"
    assert survives(fleet) == ("NoRoom", message)
    assert fleet.condition(POOL)[1].endswith("`survive` is not met")
    fleet.delete("bundle/b")
    assert survives(fleet)[0] == "HasCapacity"
    fleet.apply(POOL, {"survive": None})
    assert survives(fleet) is None


def test_the_default_brake_defeats_the_recovery_of_a_zone(fleet: ElasticFleet) -> None:
    set_up(fleet, 9, zones="abc", tiers=SPREAD, survive={"zones": 1})
    run(fleet, "a", count=18)
    reason, message = survives(fleet)
    assert (reason, "`brake.lostFraction: 0.4`" in message) == ("Braked", True)
    fleet.apply(POOL, {"brake": {"lostFraction": 0.4}})
    assumed = "the nodes stop responding for good, and no server fails with them"
    assert survives(fleet) == ("HasCapacity", f"would survive losing any zone, assuming that {assumed}")
    assert Counter(job["outcome"] for job in fleet.lose("zone=a")["jobs"]) == {"back": 6}
    fleet.join("nowhere")
    assert survives(fleet)[0] == "ZoneUnknown"


def test_a_job_at_its_restart_limit_breaks_the_promise(fleet: ElasticFleet) -> None:
    set_up(fleet, 2, survive={"nodes": 1})
    run(fleet, "a", requirements={"maxRestartsPerHour": 1})
    fleet.exit("job/a/primary/web", 1)
    fleet.wait(fleet.is_running, 10)
    assert survives(fleet)[0] == "RestartLimit"
    assert targets(fleet.lose(f"node/{nodes_of(fleet)['a/primary/web']}")) == {"a/primary/web": None}


@pytest.mark.parametrize(
    ("loss", "message"),
    [
        ("node/n9", 'node "n9" not found; nodes: n1, n2'),
        ("zone=c", 'no node is in zone "c"; zones: a, b'),
        ("tier=cloud", 'no node is in tier "cloud"; tiers: local'),
    ],
)
def test_a_loss_that_matches_nothing_lists_what_would(fleet: ElasticFleet, loss: str, message: str) -> None:
    set_up(fleet, 2, zones="ab")
    with pytest.raises(NothingToLose) as raised:
        fleet.lose("node/n1", loss)
    assert str(raised.value) == message


def test_a_preview_past_its_time_limit_says_what_it_knows(fleet: ElasticFleet) -> None:
    set_up(fleet, 2)
    run(fleet, "a")
    outcomes = set()
    for limit in count(1):
        steps = count()
        with sandbox_of(fleet.store, fleet.manager.fleet, has_time=lambda: next(steps) < limit) as sandbox:  # noqa: B023
            loss = preview_loss(sandbox, [Loss("name", "n1")])
        outcomes.add((loss["jobs"][0]["outcome"], loss.get("incomplete")))
        if "incomplete" not in loss:
            break
    late = "the preview reached its time limit"
    assert outcomes == {("unknown", late), ("back", late), ("back", None)}


def test_a_plan_does_not_blame_jobs_of_the_same_apply_for_overtaking(fleet: ElasticFleet) -> None:
    set_up(fleet, 1)
    fleet.clock.time += 0.0004  # a status stores whole milliseconds
    small, large = (a_bundle(a_job_entry(requirements={"requiredCapacity": vcpu})) for vcpu in (1, 4))
    _, waiting = fleet.plan(a=small, b=large)
    assert waiting.would_fit
    assert not any("backfill" in fix for fix in waiting.would_fit)


def test_a_planned_launch_changes_nothing(fleet: ElasticFleet) -> None:
    fleet.apply(POOL, a_pool(tiers=[a_tier()]))

    def state() -> Any:
        with fleet.store.read() as tx:
            return changes.head(tx), fleet.manager.reconciler.reconcile_count, dict(fleet.cloud.instances)

    before, ref = state(), Ref("bundle", "a", "default")
    with sandbox_of(fleet.store, fleet.manager.fleet, {ref: a_bundle(a_job_entry())}) as sandbox:
        assert [job.outcome for job in run_previews(sandbox, ref)] == ["provision"]
    assert state() == before


def test_a_forced_drain_warns_that_a_boot_outlasts_its_timeout(fleet: ElasticFleet) -> None:
    set_up(fleet, 1, tiers=[FIXED, a_tier()])
    run(fleet, "a", migrationStrategy="overlap")
    warning = "no job in a/web will be ready for about 4m: the drain ends before a new instance has booted"
    assert fleet.preview_drain("n1", force=True, timeoutMs=60_000)["warnings"] == [warning]
    assert fleet.preview_drain("n1", force=True, timeoutMs=600_000)["warnings"] == [LATE_BOOT]
    assert fleet.preview_drain("n1", timeoutMs=600_000)["warnings"] == []


def test_a_forced_drain_warns_if_it_relies_on_an_instance_that_is_already_booting(fleet: ElasticFleet) -> None:
    set_up(fleet, 1, vcpu=1, tiers=[FIXED, a_tier()])
    run(fleet, "a", migrationStrategy="overlap")
    run(fleet, "b")
    warning = "no job in a/web will be ready for about 4m: the drain ends before a new instance has booted"
    assert fleet.preview_drain("n1", force=True, timeoutMs=60_000)["warnings"] == [warning]
    assert fleet.preview_drain("n1", force=True, timeoutMs=600_000)["warnings"] == [LATE_BOOT]
    fleet.wait(fleet.is_running, 60)
    assert fleet.preview_drain("n1", force=True, timeoutMs=60_000)["warnings"] == []


def page_row(fleet: ElasticFleet, node: str) -> tuple[str, str, str]:
    with fleet.store.read() as tx:
        rows = read_losses(tx, fleet.manager.fleet.copy(), ["local"], Forecaster()).rows
    return next((row.look, row.verdict, row.detail) for row in rows if row.node == node)


def test_every_view_names_the_job_and_its_real_obstacle(fleet: ElasticFleet) -> None:
    set_up(fleet, 2, survive={"nodes": 1})
    for name in "ab":
        run(fleet, name, requirements={"requiredHostPorts": ["80/tcp"]})
    (job,) = fleet.lose("node/n1")["jobs"]
    answer = f"a/primary/web would stay down: {job['reason']}"
    assert "80/tcp" in answer
    assert page_row(fleet, "n1") == ("bad", "1 would stay down", answer)
    message = f"would not survive losing n1 (or 1 other node): {answer}. See `rmctl plan --lose node/n1`"
    assert survives(fleet) == ("NoRoom", message)


def test_every_view_names_a_one_off_job_that_would_not_be_rerun(fleet: ElasticFleet) -> None:
    set_up(fleet, 1, survive={"nodes": 1})
    run(fleet, "a")
    run(fleet, "once", restartOn="failure", requirements={"onRuntimeFailure": "drop"})
    fleet.join("n2", 4)
    assert targets(fleet.lose("node/n1")) == {"a/primary/web": "n2", "once/primary/web": None}
    detail = "once/primary/web would stay down: lost with n1; onRuntimeFailure is drop. 1 job would restart on n2"
    assert page_row(fleet, "n1") == ("bad", "1 would stay down", detail)
    assert survives(fleet) == ("HasCapacity", f"{SURVIVES}; not covered, and would stay down: once/primary/web")


def test_every_view_names_the_routes_of_the_only_edge_node(tmp_path: Path, clouds: Clouds) -> None:
    with traffic_fleet(tmp_path, clouds) as fleet:
        fleet.set_up(1)
        fleet.apply(POOL, {"survive": {"nodes": 1}})
        fleet.apply("edge/edge", {"nodes": ""})
        run(fleet, "shop", routes=[{"host": "shop.example.com"}], requirements={"requiredHostPorts": ["8000/tcp"]})
        fleet.advance(3)
        fleet.join("b", 4)  # it cannot run a proxy
        fleet.advance(3)
        (route,) = fleet.lose("node/a")["traffic"]
        detail = f"{route['name']} would stay down: no edge node is left. 1 job would restart on b"
        assert page_row(fleet, "a") == ("bad", "1 would stay down", detail)
        assert survives(fleet) == ("HasCapacity", f"{SURVIVES}; not covered, and would stay down: {route['name']}")


def test_a_deleted_secret_breaks_the_promise_without_any_other_change(fleet: ElasticFleet) -> None:
    set_up(fleet, 2, survive={"nodes": 1})
    fleet.secrets["default", "db", "password"] = "value"
    fleet.write(lambda tx: secrets.put(tx, "default", "db", "password", "digest"))
    run(fleet, "a", secretEnv={"PASSWORD": {"secret": "db", "key": "password"}})
    sweeper = SurvivalSweeper(fleet.store, fleet.clock, fleet.manager.fleet)
    assert survives(fleet, sweeper) == ("HasCapacity", SURVIVES)
    fleet.write(lambda tx: secrets.remove(tx, "default", "db"))
    (job,) = fleet.lose("node/n1")["jobs"]
    assert "secret db has no key password" in job["reason"]
    message = f"would not survive losing n1: a/primary/web would stay down: {job['reason']}"
    assert survives(fleet, sweeper) == ("CannotStart", f"{message}. See `rmctl plan --lose node/n1`")


def test_a_job_that_awaits_an_address_is_not_covered_and_leaves_a_lost_node(fleet: ElasticFleet) -> None:
    set_up(fleet, 1, survive={"nodes": 1})
    api = a_job_entry("api", requirements={"requiredCapacity": 9})
    fleet.apply("bundle/a", a_bundle(a_job_entry(env={"API": "${job.api.address}"}), api))
    fleet.join("n2")
    assert targets(fleet.lose("node/n1")) == {"a/primary/web": None}
    assert survives(fleet) == ("HasCapacity", f"{SURVIVES}; not covered, and would stay down: a/primary/web")
    fleet.disconnect("n1")
    fleet.advance(65, step=5)
    assert nodes_of(fleet) == {"a/primary/api": None, "a/primary/web": "n2"}


@pytest.mark.parametrize("limit", [6, 1], ids=["no room", "restart limit"])
def test_the_promise_is_not_kept_while_a_covered_job_is_down_from_a_loss(fleet: ElasticFleet, limit: int) -> None:
    set_up(fleet, 1, survive={"nodes": 1})
    run(fleet, "a", 3, requirements={"maxRestartsPerHour": limit})
    run(fleet, "held", onDisconnect="hold")
    if limit == 1:
        fleet.exit("job/a/primary/web", 1)
        fleet.wait(fleet.is_running, 20)
    fleet.join("n2", 1)
    fleet.disconnect("n1")
    fleet.advance(20, step=5)
    sweeper = SurvivalSweeper(fleet.store, fleet.clock, fleet.manager.fleet)
    assert survives(fleet, sweeper) == ("NodeSilent", "may be losing n1, and cannot tell the state of a/primary/web")
    fleet.advance(45, step=5)
    down = ("JobsDown", "has not recovered from losing n1: a/primary/web is down. See `rmctl why job/a/primary/web`")
    assert survives(fleet, sweeper) == down
    if limit > 1:
        fleet.becomes_ready = False
        fleet.join("n3", 4)
        fleet.join("n4", 4)
        assert survives(fleet, sweeper) == down
        status = fleet.get("job/a/primary/web").status
        fleet.agents[status.node].report(status.instance_id, state="ready", ready_at=fleet.clock.time)
        fleet.advance(1)
        assert survives(fleet, sweeper) == ("HasCapacity", SURVIVES)


def test_the_promise_is_not_kept_while_the_brake_holds_back_a_recovery(fleet: ElasticFleet) -> None:
    set_up(fleet, 3, zones="a", survive={"zones": 1})
    run(fleet, "a")
    for node in ("n1", "n2", "n3"):
        fleet.disconnect(node)
    fleet.advance(90, step=10)
    assert (fleet.condition(POOL, "RemediationHeld")[0], survives(fleet)[0]) == ("MassLoss", "JobsDown")


def test_a_recovery_that_needs_a_launch_is_in_doubt_after_a_failed_boot(fleet: ElasticFleet) -> None:
    set_up(fleet, 1, vcpu=1, tiers=[FIXED, a_tier()], survive={"nodes": 1})
    run(fleet, "a")
    run(fleet, "b")
    (machine,) = fleet.cloud.live_instances
    machine.boots = False
    while not fleet.get(POOL).status.tiers[1].backoff:
        fleet.advance(60, step=60)
    fleet.delete("bundle/b")
    fleet.advance(1800, step=300)
    tier = fleet.get(POOL).status.tiers[1]
    doubt = f"recovery needs a new instance in tier spot, whose last launch failed: {tier.failed_boot.reason}"
    assert (tier.backoff, survives(fleet)) == ((), ("LaunchFailed", f"may not survive losing n1: {doubt}"))
    assert doubt in lines(fleet.lose("node/n1"))
    assert page_row(fleet, "n1")[:2] == ("unsure", "may not recover")
    run(fleet, "c")
    fleet.wait(fleet.is_running, 60)
    fleet.advance(6)
    assert survives(fleet) == ("HasCapacity", SURVIVES)


def test_every_view_says_that_a_lost_instance_is_assumed_to_count_towards_max_nodes(fleet: ElasticFleet) -> None:
    fleet.apply(POOL, a_pool(tiers=[a_tier(maxNodes=1)], survive={"nodes": 1}))
    run(fleet, "a")
    fleet.wait(fleet.is_running, 60)
    node = nodes_of(fleet)["a/primary/web"]
    caveat = f"This assumes that the provider does not terminate {node}, which would make room under the pool's limits"
    assert f"{caveat}." in lines(fleet.lose(f"node/{node}"))
    advice = f"lost instance {node} no longer counted against the pool's limits"
    assert fleet.lose(f"node/{node}")["jobs"][0]["wouldFit"][0] == advice  # no command, since the node is healthy
    assert page_row(fleet, node)[2].endswith(caveat)
    assert survives(fleet)[1].endswith(f"{caveat}. See `rmctl plan --lose node/{node}`")
