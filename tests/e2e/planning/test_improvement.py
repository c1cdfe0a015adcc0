"""`disruption.improve` and drains with targets, with all controllers, scripted agents and the local EC2 server."""

from __future__ import annotations

import base64
import json
from typing import Any

import pytest

from rmctl.api.http.write_rules.hooks import hooks_of
from rmctl.cli.views.improvements import improvement_lines
from rmctl.controllers.cloud import boot_script
from rmctl.controllers.fleet import drains
from rmctl.controllers.planning.improvement.planner import Planner
from rmctl.controllers.planning.improvement.preview import preview_improvement
from rmctl.controllers.planning.improvement.sweep import ImprovementSweeper
from rmctl.resources.devices import Device
from rmctl.resources.durations import HOUR
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.drain import DrainSpec
from rmctl.resources.kinds.job_fields.protection import PROTECTED_UNTIL
from rmctl.resources.kinds.pool import PoolSpec
from rmctl.resources.model import updated
from rmctl.resources.records.effect import Rejected
from rmctl.resources.validation import Invalid, parse
from rmctl.resources.values import changed
from rmctl.store import changes, resources
from rmctl.store.auth import node_credentials
from tests.fixtures.controller_fleets import fleet_that_tolerates_silence  # noqa: F401
from tests.support.builders import a_bundle, a_job_entry
from tests.support.elastic_fleet import (
    DRIVERS,
    FIXED,
    SMALL,
    ZONES,
    Agent,
    ElasticFleet,
    Inventory,
    a_tier,
    ref_of,
)
from tests.support.improving import (
    DATABASE,
    NEW_IMAGE,
    OVERLAP,
    PATIENT,
    POOL,
    XLARGE,
    boot,
    cordoned,
    findings,
    history,
    improve,
    instances,
    nodes_of,
    play,
    rent,
    run,
    set_tier,
    state,
    sweep,
    why_it_stays,
)

INSTALL = {"url": "https://example.com/rmctl_fleet-1-py3-none-any.whl", "sha256": "0" * 64}


def plan(fleet: ElasticFleet) -> list[str]:
    with fleet.store.read() as tx:
        pool = fleet.get(POOL)
        preview = preview_improvement(Planner(tx, fleet.manager.fleet.copy(), pool), pool)
    return [" ".join(line.split()) for line in improvement_lines(preview)]


def join_with_gpus(fleet: ElasticFleet, name: str) -> None:
    fleet.store.write(lambda tx: node_credentials.issue_join(tx, f"join-{name}", name, pool="local", ttl=60))
    gpus = tuple(Device(f"{name}-{index}", "gpu") for index in range(8))
    fleet._connect(Agent(fleet, name, f"join-{name}", Inventory(16_000, 16, 4096, name, drivers=DRIVERS, devices=gpus)))
    fleet.advance(1)


def gpus(count: int) -> dict[str, Any]:
    return {"devices": [{"class": "gpu", "count": count}]}


def scatter_gpu_jobs(fleet: ElasticFleet, **small: Any) -> None:
    fleet.apply(POOL, {"tiers": [{**FIXED, "packingStrategy": "spread"}]})
    for node in ("n1", "n2"):
        join_with_gpus(fleet, node)
    for name in "ab":
        run(fleet, name, requirements=gpus(1), **small)
    assert set(nodes_of(fleet).values()) == {"n1", "n2"}


# separate


def test_separate_moves_the_backup_once_a_second_node_has_joined(fleet: ElasticFleet) -> None:
    fleet.join("n1", 4)
    fleet.apply("bundle/tv", a_bundle(resiliencePolicy={"sameNode": "forbid"}))
    improve(fleet, "separate")
    play(fleet)
    assert findings(fleet) == ["n1: job/tv/backup/web cannot move: the pool has no other node"]
    fleet.join("n2", 4)
    play(fleet, rounds=2, pause=2 * HOUR)
    assert nodes_of(fleet) == {"tv/primary/web": "n1", "tv/backup/web": "n2"}
    assert (history(fleet), findings(fleet)) == ([("separate", "done")], ["no bundle breaks a resilience rule"])
    assert [migration.spec.reason for migration in fleet.list("migration")] == ["pool/local: separate"]
    assert not fleet.list("drain")


def test_separate_leaves_a_backup_whose_manifest_states_no_rule(fleet: ElasticFleet) -> None:
    fleet.join("n1", 4)
    fleet.apply("bundle/tv", a_bundle(resiliencePolicy={}))
    fleet.join("n2", 4)
    improve(fleet, "separate")
    play(fleet, rounds=2, pause=2 * HOUR)
    assert nodes_of(fleet) == {"tv/primary/web": "n1", "tv/backup/web": "n1"}


def test_separate_leaves_a_backup_that_is_not_movable(fleet: ElasticFleet) -> None:
    fleet.join("n1", 4)
    fleet.apply("bundle/tv", a_bundle(a_job_entry(movable=False), resiliencePolicy={"sameNode": "forbid"}))
    fleet.join("n2", 4)
    improve(fleet, "separate")
    play(fleet)
    assert findings(fleet) == ["n1: job/tv/backup/web is not movable"]


def test_separate_launches_in_another_zone_and_consolidate_does_not_undo_it(fleet: ElasticFleet) -> None:
    set_tier(fleet)
    fleet.apply("bundle/tv", a_bundle(a_job_entry(**OVERLAP), resiliencePolicy={"sameAz": "forbid"}))
    boot(fleet, "tv")
    set_tier(fleet, zones=list(ZONES[:2]))
    improve(fleet, "separate", "consolidate")
    play(fleet, rounds=3, pause=2 * HOUR)
    assert sorted(job.status.zone for job in fleet.list("job")) == list(ZONES[:2])
    assert history(fleet) == [("separate", "done")]
    assert "a bundle would lose resilience" in findings(fleet)[1]


def test_separate_spreads_an_entry_and_takes_colocated_jobs_along(fleet: ElasticFleet) -> None:
    fleet.join("n1", 8)
    run(fleet, "pair", count=2, **OVERLAP)
    entries = (a_job_entry("a"), a_job_entry("b", coLocateWith=["a"]))
    fleet.apply("bundle/tv", a_bundle(*entries, resiliencePolicy={"sameNode": "forbid"}))
    fleet.join("n2", 8)
    improve(fleet, "separate")
    play(fleet, rounds=3)
    moved = {job for job, node in nodes_of(fleet).items() if node == "n2"}
    assert moved == {"pair/primary/web-2", "tv/backup/a", "tv/backup/b"}


# The reason `return`


def test_nothing_moves_by_default_and_return_empties_the_instance(fleet: ElasticFleet) -> None:
    set_tier(fleet)
    node = rent(fleet, a=1, b=1)
    fleet.join("n1", 4)
    play(fleet, pause=HOUR)
    assert (set(nodes_of(fleet).values()), state(fleet)) == ({node}, None)
    action = f"drain {node}: 2 jobs to n1, saves 0.17 per hour"
    with fleet.store.read() as tx:
        head = changes.head(tx)
    assert plan(fleet) == [
        "REASON ENABLED NEXT ACTION",
        "separate no no bundle breaks a resilience rule",
        "outdated no no instance is outdated",
        "makeRoom no no job has waited five minutes for GPUs that moves could free",
        f"return no {action}",
        "spot no no on-demand instance after a spot tier is running jobs",
        f"earlierTier no {action}",
        f"consolidate no {action}",
    ]
    with fleet.store.read() as tx:
        assert changes.head(tx) == head
    assert why_it_stays(fleet, node)[0][1].startswith("is not enabled; `rmctl plan --improve local` shows")
    improve(fleet, "return")
    assert why_it_stays(fleet, node) == (("return", f"may be next: {action}"),)
    play(fleet)
    assert (set(nodes_of(fleet).values()), instances(fleet)) == ({"n1"}, [])
    assert fleet.get(f"drain/{node}").spec.reason == "pool/local: return"
    play(fleet, pause=HOUR)
    details = {section.id: section.rows for section in fleet.why(POOL).details}
    assert details == {
        "next-actions": (("return", "no instance is running jobs"),),
        "actions": (("1h", "return", "done", action),),
    }
    fleet.advance(7 * 24 * HOUR, step=7 * 24 * HOUR)
    assert [section.id for section in fleet.why(POOL).details] == ["next-actions"]


def test_return_does_not_break_the_promise(fleet: ElasticFleet) -> None:
    set_tier(fleet)
    node = rent(fleet, a=1, b=1)
    fleet.join("n1", 4)
    fleet.apply(POOL, {"survive": {"nodes": 1, "launch": False}})
    improve(fleet, "return")
    play(fleet)
    problem = "the pool would not survive losing n1 afterwards, as `survive` requires"
    assert (findings(fleet), why_it_stays(fleet, node)) == ([f"{node}: {problem}"], (("return", problem),))
    fleet.apply(POOL, {"survive": {"nodes": 1}})
    play(fleet)
    assert instances(fleet) == []


@pytest.mark.parametrize(
    ("entry", "problem"),
    [
        ({}, "is not movable; set `movable: true` if it may be restarted"),
        ({"movable": False, **OVERLAP}, "is not movable"),
        ({"movable": True, "runToCompletion": True}, "runs to completion"),
        ({"movable": True, "timeLimitSeconds": 9000}, "runs to completion"),
        ({"movable": True, **DATABASE}, "is tied to it by its data, its spec or a reservation"),
    ],
    ids=["single copy", "refuses", "batch", "time limit", "volume"],
)
def test_a_job_that_may_not_move_keeps_its_instance(fleet: ElasticFleet, entry: Any, problem: str) -> None:
    """Karpenter's issue 5232: workloads with a single replica went down."""
    set_tier(fleet)
    run(fleet, "a", **entry)
    boot(fleet, "a")
    (node,) = fleet.list("node")
    fleet.join("n1", 4)
    improve(fleet, "return")
    play(fleet)
    assert why_it_stays(fleet, node.name) == (("return", f"job/a/primary/web {problem}"),)
    assert not fleet.list("drain")


@pytest.mark.parametrize(("minutes", "actions"), [(50, []), (90, [("return", "done")])])
def test_a_job_is_not_moved_in_its_last_hour(fleet: ElasticFleet, minutes: int, actions: Any) -> None:
    set_tier(fleet)
    run(fleet, "a", endDateTime=rfc3339(int(fleet.clock.time) + minutes * 60), **OVERLAP)
    boot(fleet, "a")
    fleet.join("n1", 4)
    improve(fleet, "return")
    play(fleet)
    assert history(fleet) == actions


def test_a_protected_job_stays_until_its_protection_ends(fleet: ElasticFleet, node: str) -> None:
    until = {PROTECTED_UNTIL: rfc3339(int(fleet.clock.time) + HOUR)}
    fleet.write(lambda tx: resources.replace(tx, resources.get(tx, ref_of("bundle/b")), annotations=until))
    play(fleet, pause=HOUR)
    wait = f"b/primary/web is protected until {until[PROTECTED_UNTIL]}; run `rmctl protect bundle/b --clear`"
    assert findings(fleet) == [f"{node}: job/b/primary/web is waiting: {wait} to proceed now"]
    play(fleet)
    assert history(fleet) == [("return", "done")]


def test_data_without_a_running_job_keeps_the_instance(fleet: ElasticFleet) -> None:
    set_tier(fleet)
    run(fleet, "db", runToCompletion=True, **DATABASE)
    node = rent(fleet, a=1)
    fleet.exit("job/db/primary/web", 0)
    fleet.join("n1", 4)
    improve(fleet, "return")
    play(fleet)
    assert findings(fleet) == [f"{node}: it holds volume/db/primary/web/data"]
    fleet.write(lambda tx: drains.request(tx, node, {"targets": [{"job": "a/primary/web", "node": "n1"}]}))
    assert fleet.condition(f"drain/{node}") == ("Cancelled", f"was cancelled: {node} holds data")


def test_a_move_that_would_restart_another_job_is_dropped(fleet: ElasticFleet) -> None:
    set_tier(fleet)
    node = rent(fleet, db=1)
    fleet.join("n1", 4)
    run(fleet, "app", env={"DB": "${job.db/web.address}"})
    improve(fleet, "return")
    play(fleet)
    assert findings(fleet) == [f"{node}: the move would restart job/app/primary/web"]


def test_an_action_waits_for_its_window_for_other_drains_and_for_waiting_jobs(fleet: ElasticFleet) -> None:
    set_tier(fleet, maxNodes=1)
    rent(fleet, a=1)
    fleet.join("n1", 2)

    def hold() -> str:
        play(fleet)
        return state(fleet).findings[0].obstacle

    improve(fleet, "return", windows=[{"cron": "0 0 29 2 *", "durationSeconds": 60}])
    assert hold().startswith("the next maintenance window opens at ")
    improve(fleet, "return")
    run(fleet, "large", 4)
    assert hold() == "job/large/primary/web is waiting for capacity"
    fleet.delete("bundle/large")
    fleet.join("n2", 1)
    run(fleet, "pinned", node="n2")
    fleet.write(lambda tx: drains.request(tx, "n2", {}))
    assert hold() == "drain/n2 is in progress"


# consolidate


def test_the_same_type_is_never_replaced_and_a_much_cheaper_one_only_once(fleet: ElasticFleet) -> None:
    """Karpenter's issue 8536: an instance was replaced with the same type for 14 hours."""
    set_tier(fleet)
    rent(fleet, a=1)
    set_tier(fleet, XLARGE, {**SMALL, "pricePerHour": 0.14})
    improve(fleet, "consolidate")
    play(fleet, rounds=2, pause=7 * HOUR)
    assert (history(fleet), len(fleet.cloud.instances)) == ([], 1)
    set_tier(fleet, XLARGE, SMALL)
    play(fleet, rounds=3, pause=7 * HOUR)
    assert (history(fleet), instances(fleet), len(fleet.cloud.instances)) == (
        [("consolidate", "done")],
        ["m5.large"],
        2,
    )
    assert state(fleet).history[0].saving_per_hour == 0.07


@pytest.mark.parametrize(("price", "is_replaced"), [(0.14, False), (0.13, True)])
def test_a_replacement_must_be_a_fifth_cheaper(fleet: ElasticFleet, price: float, is_replaced: bool) -> None:
    set_tier(fleet)
    rent(fleet, a=0.5, b=0.5)
    set_tier(fleet, XLARGE, {**SMALL, "pricePerHour": price})
    improve(fleet, "consolidate")
    play(fleet)
    assert history(fleet) == [("consolidate", "done")] * is_replaced


def test_nothing_is_terminated_soon_after_a_job_or_a_launch(fleet: ElasticFleet) -> None:
    """Karpenter's issues k1019 and k1851: instances were terminated, and then launched again."""
    set_tier(fleet)
    first = rent(fleet, a=1)
    fleet.join("n1", 1)
    improve(fleet, "consolidate", quietSeconds=900)
    play(fleet, pause=900)
    assert findings(fleet)[0].startswith(f"{first}: it received a job recently, and quietSeconds lasts until ")
    rent(fleet, b=4)
    play(fleet, pause=900)
    assert "; on hold: an instance was launched recently, and quietSeconds lasts until " in findings(fleet)[0]
    play(fleet)
    assert (history(fleet), nodes_of(fleet)["a/primary/web"]) == ([("consolidate", "done")], "n1")


def test_the_largest_saving_per_moved_job_comes_first(fleet: ElasticFleet) -> None:
    """Karpenter's issue 8868: nearly full nodes were disrupted."""
    set_tier(fleet)
    full = rent(fleet, a=1, b=1, c=1, d=0.5)
    sparse = rent(fleet, e=1)
    fleet.join("n1", 4)
    improve(fleet, "consolidate")
    play(fleet, rounds=3, pause=2 * HOUR)
    assert [action.node for action in state(fleet).history] == [sparse]
    assert nodes_of(fleet)["a/primary/web"] == full


def test_spot_is_emptied_but_never_replaced_for_its_price(fleet: ElasticFleet) -> None:
    set_tier(fleet, launchMode="spot")
    rent(fleet, a=1)
    set_tier(fleet, XLARGE, SMALL, launchMode="spot")
    improve(fleet, "consolidate")
    play(fleet)
    assert instances(fleet) == ["c6i.xlarge"]
    fleet.join("n1", 4)
    play(fleet)
    assert instances(fleet) == []


def test_a_job_never_moves_from_a_durable_instance_to_spot_or_to_a_spare(fleet: ElasticFleet) -> None:
    set_tier(fleet, launchMode="spot")
    run(fleet, "stays", 1)
    run(fleet, "leaves", 3)
    boot(fleet, "stays")
    set_tier(fleet)
    node = rent(fleet, a=2)
    fleet.delete("bundle/leaves")
    fleet.join("n1", 4)
    fleet.apply("node/n1", {"spare": {}})
    improve(fleet, "consolidate")
    play(fleet)
    refusals = "no node fits: 1 node is excluded: it is a spare; 1 node is excluded: it is interruptible"
    assert why_it_stays(fleet, node)[0][1].startswith(f"job/a/primary/web cannot move: {refusals}")


# outdated


def test_an_outdated_instance_is_replaced_before_it_is_drained(fleet: ElasticFleet) -> None:
    set_tier(fleet, maxNodes=1)
    old = rent(fleet, a=1, b=1)
    set_tier(fleet, machine=NEW_IMAGE, maxNodes=1)
    improve(fleet, "outdated")
    play(fleet)
    assert findings(fleet)[0].startswith(f"{old}: tier cloud cannot launch an instance: it has reached maxNodes")
    set_tier(fleet, machine=NEW_IMAGE)
    sweep(fleet)
    assert (state(fleet).current.phase, cordoned(fleet)) == ("launching", [old])
    fleet.restart_server()
    play(fleet, rounds=2)
    assert [instance.request.image for instance in fleet.cloud.live_instances] == [NEW_IMAGE["image"]]
    assert (history(fleet), findings(fleet)) == ([("outdated", "done")], ["no instance is outdated"])


@pytest.mark.parametrize(("reasons", "type_"), [(["outdated"], XLARGE), (["outdated", "consolidate"], SMALL)])
def test_an_outdated_instance_shrinks_in_one_move_if_the_pool_consolidates(fleet, reasons, type_) -> None:
    set_tier(fleet)
    rent(fleet, a=1)
    set_tier(fleet, SMALL, XLARGE, machine=NEW_IMAGE)
    improve(fleet, *reasons)
    play(fleet, rounds=3, pause=2 * HOUR)
    assert (history(fleet), instances(fleet)) == ([("outdated", "done")], [type_["instanceType"]])


def test_a_change_warns_of_the_instances_that_it_will_replace(fleet: ElasticFleet) -> None:
    set_tier(fleet)
    node = rent(fleet, a=1)

    def warnings(change: Any) -> list[str]:
        before = fleet.get(POOL)
        change()
        with fleet.store.read() as tx:
            return list(hooks_of("pool").warnings(tx, before, fleet.get(POOL)))

    replaced = f"will replace 1 outdated instance, one at a time ({node}: its tier's machine.image has changed)"
    hint = "to see the final cost and what will be left behind, run `rmctl plan -f FILE`"
    assert warnings(lambda: set_tier(fleet, machine=NEW_IMAGE)) == []
    assert warnings(lambda: improve(fleet, "outdated")) == [replaced, hint]
    assert warnings(lambda: set_tier(fleet, maxNodes=9)) == []
    assert warnings(lambda: set_tier(fleet, machine=NEW_IMAGE)) == [replaced, hint]
    assert len(warnings(lambda: set_tier(fleet, machine={"stockImage": "ubuntu-24.04", "install": INSTALL}))) == 2


def test_a_change_warns_of_a_limit_that_the_running_instances_exceed(fleet: ElasticFleet) -> None:
    set_tier(fleet)
    rent(fleet, a=1)
    live = fleet.get(POOL)

    def warnings(spec: Any) -> list[str]:
        with fleet.store.read() as tx:
            return list(hooks_of("pool").warnings(tx, live, changed(live, spec=spec, generation=live.generation + 1)))

    price, (fixed, cloud) = live.status.spend.per_hour, live.spec.tiers
    advice = "A limit only blocks launches, so instances keep running until they are idle or drained"
    assert warnings(updated(live.spec, limits=updated(live.spec.limits, spend_per_hour=price))) == []
    assert warnings(updated(live.spec, limits=updated(live.spec.limits, spend_per_hour=0.01))) == [
        f"is already spending {price:g} per hour, more than limits.spendPerHour (0.01). {advice}"
    ]
    assert warnings(updated(live.spec, tiers=(fixed, updated(cloud, max_nodes=0)))) == [
        f"tier {cloud.name} already has 1 node, more than maxNodes (0). {advice}"
    ]


def test_a_cancelled_action_does_not_advise_clearing_a_protection(fleet: ElasticFleet, node: str) -> None:
    until = {PROTECTED_UNTIL: rfc3339(int(fleet.clock.time) + HOUR)}
    fleet.write(lambda tx: resources.replace(tx, resources.get(tx, ref_of("bundle/b")), annotations=until))
    targets = [{"job": f"{name}/primary/web", "node": "n1"} for name in "ab"]
    fleet.write(lambda tx: drains.request(tx, node, {"targets": targets}))
    assert fleet.condition(f"drain/{node}")[1] == "was cancelled: job/b/primary/web could not move: Protected"


def test_an_image_that_cannot_boot_costs_one_launch_and_no_job(fleet: ElasticFleet) -> None:
    """Karpenter's issue 3979: a broken image took every node."""
    set_tier(fleet)
    for name in "abc":
        rent(fleet, **{name: 3})
    before = [job.status.instance_id for job in fleet.list("job")]
    fleet.cloud.broken_images.add(NEW_IMAGE["image"])
    set_tier(fleet, machine=NEW_IMAGE)
    improve(fleet, "outdated")
    for _ in range(4):
        sweep(fleet)
        fleet.advance(1)
        fleet.advance(1200, step=300)
        fleet.advance(HOUR, step=HOUR)
    assert (history(fleet), len(fleet.cloud.instances), len(instances(fleet))) == ([("outdated", "failed")], 4, 3)
    assert ([job.status.instance_id for job in fleet.list("job")], cordoned(fleet)) == (before, [])
    reason, message = fleet.condition(POOL, "Stalled")
    assert (reason, "did not connect within 10m" in message) == ("RolloutFailed", True)
    set_tier(fleet, machine={**NEW_IMAGE, "image": "ami-1e749f67"})
    play(fleet)
    assert history(fleet)[0] == ("outdated", "done")


def test_the_old_instance_stays_if_a_restarted_job_fails_on_the_new_one(fleet: ElasticFleet) -> None:
    set_tier(fleet)
    run(fleet, "a", movable=True)
    old = boot(fleet, "a")
    set_tier(fleet, machine=NEW_IMAGE)
    improve(fleet, "outdated")
    fleet.becomes_ready = False
    play(fleet)
    fleet.advance(200, step=50)
    assert (history(fleet), cordoned(fleet)) == ([("outdated", "failed")], [state(fleet).history[0].launch.node])
    assert fleet.get(f"node/{old}").status.terminate is None
    fleet.becomes_ready = True
    fleet.advance(700, step=50)
    assert fleet.is_running()


def test_a_release_with_another_boot_script_leaves_instances_alone(fleet: ElasticFleet, monkeypatch) -> None:
    set_tier(fleet)
    node = rent(fleet, a=1)
    improve(fleet, "outdated")
    before = fleet.get(f"node/{node}").spec
    monkeypatch.setattr(boot_script, "START", f"{boot_script.START}echo new\n")
    fleet.restart_server()
    play(fleet, rounds=2)
    assert plan(fleet)[2].endswith("no instance is outdated")
    assert (fleet.get(f"node/{node}").spec, len(fleet.cloud.instances)) == (before, 1)
    rent(fleet, b=4)
    scripts = [json.loads(instance.request.user_data)["UserData"] for instance in fleet.cloud.live_instances]
    assert [b"echo new" in base64.b64decode(script) for script in scripts] == [False, True]


def test_only_a_changed_value_or_age_makes_an_instance_outdated(fleet: ElasticFleet) -> None:
    """Karpenter's issue 5373: every node was replaced after an upgrade."""
    machine = {"image": "ami-12c6146b", "containers": True, "allow": ["NET_ADMIN", "SYS_NICE"]}
    set_tier(fleet, machine=machine)
    node = rent(fleet, a=1)
    same = {**machine, "allow": machine["allow"][::-1], "tags": {"team": "tv"}, "containersOnly": False}
    set_tier(fleet, SMALL, {**XLARGE, "pricePerHour": 9}, machine=same, zones=list(ZONES), maxNodes=5, maxAgeHours=24)
    fleet.restart_server()
    assert plan(fleet)[2] == "outdated no no instance is outdated"
    for tier, why in [
        ({"machine": {**machine, "setup": "true"}}, "its tier's machine.setup has changed"),
        ({"launchMode": "spot"}, "its tier's launchMode has changed"),
        ({"zones": [ZONES[1]]}, f"its tier no longer has the zone {ZONES[0]}"),
        ({"candidateInstanceTypes": [SMALL]}, "its tier no longer has the type c6i.xlarge"),
        ({"name": "other"}, "tier cloud was removed"),
        ({"maxAgeHours": 24}, "it is older than 24 hours"),
    ]:
        fleet.advance(5 * HOUR, step=5 * HOUR)
        fleet.apply(POOL, {"tiers": [FIXED, a_tier("cloud", candidateInstanceTypes=[XLARGE], machine=machine) | tier]})
        assert plan(fleet)[2].startswith(f"outdated no drain {node}: 1 job to a new ")
        assert plan(fleet)[2].endswith(f" ({why})")


def test_an_unused_replacement_is_terminated_when_its_action_is_cancelled(fleet: ElasticFleet) -> None:
    set_tier(fleet, idleSeconds=0)
    rent(fleet, a=1)
    set_tier(fleet, machine=NEW_IMAGE, idleSeconds=0)
    improve(fleet, "outdated")
    sweep(fleet)
    fleet.advance(1)
    improve(fleet)
    fleet.advance(20, step=5)
    assert (history(fleet), len(fleet.cloud.instances), len(instances(fleet))) == ([("outdated", "cancelled")], 2, 1)


# makeRoom


def test_make_room_starts_a_large_job_after_one_move(fleet: ElasticFleet) -> None:
    scatter_gpu_jobs(fleet, movable=True)
    run(fleet, "large", requirements=gpus(8))
    assert "makeRoom is off" in str(fleet.why("job/large/primary/web").sections)
    improve(fleet, "makeRoom")
    assert "makeRoom is on" in str(fleet.why("job/large/primary/web").sections)
    play(fleet, pause=300)
    assert history(fleet) == []
    play(fleet, rounds=2)
    assert nodes_of(fleet) == {"a/primary/web": "n2", "b/primary/web": "n2", "large/primary/web": "n1"}
    assert (history(fleet), len(fleet.list("migration")), cordoned(fleet)) == ([("makeRoom", "done")], 1, [])


def test_make_room_moves_only_what_is_in_the_way_also_with_a_queue(fleet: ElasticFleet) -> None:
    scatter_gpu_jobs(fleet, **OVERLAP)
    fleet.apply(POOL, {"queue": {}})
    for node in ("n1", "n2"):
        run(fleet, f"on-{node}", node=node)
    run(fleet, "large", requirements=gpus(8))
    improve(fleet, "makeRoom")
    play(fleet, rounds=2, pause=300)
    assert (fleet.is_running(), len(fleet.list("migration"))) == (True, 1)


def test_make_room_moves_no_job_of_higher_priority(fleet: ElasticFleet) -> None:
    scatter_gpu_jobs(fleet, movable=True)
    fleet.apply("bundle/large", a_bundle(a_job_entry(requirements=gpus(8)), priority=-1))
    improve(fleet, "makeRoom")
    play(fleet, rounds=2, pause=300)
    assert findings(fleet) == ["n1: its jobs outrank job/large/primary/web (1 other node also blocked)"]


# Drains with targets


@pytest.fixture
def node(fleet: ElasticFleet) -> str:
    """An instance whose two jobs are about to return to n1."""
    set_tier(fleet)
    name = rent(fleet, a=1, b=1)
    fleet.join("n1", 2)
    improve(fleet, "return")
    return name


def test_a_failed_move_reopens_the_node_and_rests_it(fleet: ElasticFleet, node: str) -> None:
    """Karpenter's disruption guide: a half-drained node keeps costing money."""
    fleet.refusal = lambda _agent, start: Rejected("no", "INVALID") if start.spec.bundle == "b" else None
    play(fleet, rounds=2)
    assert (history(fleet), cordoned(fleet), len(fleet.cloud.instances)) == ([("return", "failed")], [], 1)
    assert fleet.is_running()
    assert findings(fleet)[0].startswith(f"{node}: its last action did not complete, so it is left alone until ")


def test_a_full_target_cancels_the_drain_instead_of_launching(fleet: ElasticFleet, node: str) -> None:
    run(fleet, "c", 1.5)
    targets = [{"job": f"{name}/primary/web", "node": "n1"} for name in "ab"]
    fleet.write(lambda tx: drains.request(tx, node, {"targets": targets}))
    reason, message = fleet.condition(f"drain/{node}")
    assert (reason, message.startswith("was cancelled: job/a/primary/web cannot move: n1 ")) == ("Cancelled", True)
    fleet.advance(60, step=20)
    assert (cordoned(fleet), len(fleet.cloud.instances), fleet.list("migration")) == ([], 1, ())


def test_a_target_that_is_lost_while_the_server_is_down_leaves_no_cordon(fleet: ElasticFleet, node: str) -> None:
    sweep(fleet)
    assert cordoned(fleet) == [node]
    fleet.disconnect("n1")
    fleet.commands.clear()
    fleet.restart_server()
    fleet.advance(1200, step=100)
    assert (history(fleet), cordoned(fleet), len(fleet.cloud.instances)) == ([("return", "failed")], [], 1)
    assert set(nodes_of(fleet).values()) == {node}


@pytest.mark.parametrize("intervention", ["uncordon", "delete", "drain", "interruption"])
def test_an_operator_or_an_interruption_takes_over(fleet: ElasticFleet, node: str, intervention: str) -> None:
    fleet.becomes_ready = False
    sweep(fleet)
    fleet.advance(1)
    if intervention == "uncordon":
        fleet.write(lambda tx: drains.reopen(tx, node, "uncordoned"))
    elif intervention == "delete":
        fleet.delete(f"drain/{node}")
    elif intervention == "drain":
        fleet.write(lambda tx: drains.request(tx, node, {"whenEmpty": "keep"}))
    else:
        fleet.apply(f"interruption/{node}", {"node": node, "kind": "rebalance"})
    fleet.advance(2)
    stays_cordoned = intervention in ("drain", "interruption")
    assert (history(fleet), cordoned(fleet)) == ([("return", "cancelled")], [node] * stays_cordoned)
    assert not stays_cordoned or fleet.get(f"drain/{node}").spec.targets is None


def test_a_proposal_is_ignored_if_a_job_has_arrived_since(fleet: ElasticFleet, node: str) -> None:
    def arrive_first(write: Any) -> None:
        run(fleet, "late", node=node)
        fleet.store.write(write)

    store = type("Store", (), {"read": fleet.store.read, "write": staticmethod(arrive_first)})()
    ImprovementSweeper(store, fleet.clock, fleet.manager.fleet).step()
    assert state(fleet).findings[0].is_ready
    assert (state(fleet).started, fleet.list("drain")) == (0, ())


@pytest.mark.parametrize(
    ("model", "document", "error"),
    [
        (DrainSpec, {"node": "n", "targets": [], "force": True, "reason": "x"}, "force: must be false in a drain with"),
        (DrainSpec, {"node": "n", "targets": [], "moveVolumes": True}, "moveVolumes: must be false in a drain with"),
        (PoolSpec, {"tiers": [FIXED], "disruption": {"improve": ["pack"]}}, "improve.*makeRoom"),
        (PoolSpec, {"tiers": [a_tier(maxAgeHours=23)]}, "maxAgeHours.*24"),
    ],
)
def test_invalid_fields_are_rejected(model: Any, document: Any, error: str) -> None:
    with pytest.raises(Invalid, match=error):
        parse(model, document, path="spec")


def test_a_job_that_completes_during_its_move_stays_completed(fleet: ElasticFleet, node: str) -> None:
    fleet.becomes_ready = False
    sweep(fleet)
    fleet.advance(1)
    (moving,) = (job for job in fleet.list("job") if job.status.move.phase == "startingTarget")
    fleet.becomes_ready = True
    fleet.exit(str(moving.ref), 0)
    fleet.advance(10, step=2)
    status = fleet.get(str(moving.ref)).status
    assert (status.phase, status.last_exit.code, status.move) == ("completed", 0, None)
    assert (history(fleet), fleet.get("node/n1").status.capacity["vcpu"].reserved) == ([("return", "done")], 1)


def test_a_move_that_is_under_way_in_another_pool_does_not_block_an_action(fleet: ElasticFleet) -> None:
    set_tier(fleet)
    node = rent(fleet, a=1)
    fleet.join("n1", 4)
    fleet.apply("pool/other", {"tiers": [a_tier()], "disconnect": PATIENT})
    fleet.apply("bundle/b", a_bundle(a_job_entry(**OVERLAP), pool="other"))
    boot(fleet, "b")
    fleet.apply("pool/other", {"tiers": [a_tier(machine=NEW_IMAGE)], "disruption": {"improve": ["outdated"]}})
    sweep(fleet)
    fleet.advance(1)
    assert fleet.get("pool/other").status.improvement.current.phase == "launching"
    improve(fleet, "return")
    play(fleet)
    assert [(action.node, action.phase) for action in state(fleet).history] == [(node, "done")], findings(fleet)


def test_a_change_of_tags_warns_of_the_instances_that_keep_the_old_ones(fleet: ElasticFleet) -> None:
    def warnings(**machine: Any) -> list[str]:
        before = fleet.get(POOL)
        set_tier(fleet, machine={**NEW_IMAGE, **machine})
        with fleet.store.read() as tx:
            return list(hooks_of("pool").warnings(tx, before, fleet.get(POOL)))

    assert warnings() == warnings(tags={"team": "web"}) == []
    rent(fleet, a=1)
    problem = "tier cloud has 1 instance whose tags will not change, because machine.tags applies only at launch"
    advice = "Change them at the provider, or replace each instance with `rmctl drain NODE`"
    assert warnings(tags={"team": "data"}) == [f"{problem}. {advice}"]
    improve(fleet, "outdated")
    assert warnings(tags={"team": "ops"}, labels={"team": "ops"})[0].startswith("will replace 1 outdated instance")


def test_a_maximum_age_returns_a_job_from_on_demand_to_spot(fleet: ElasticFleet) -> None:
    def set_tiers(max_spot_nodes: int) -> None:
        tiers = [
            a_tier(maxNodes=max_spot_nodes, launchMode="spot"),
            a_tier("od", launchMode="on-demand", maxAgeHours=24),
        ]
        fleet.apply(POOL, {"tiers": tiers})

    set_tiers(0)
    assert rent(fleet, a=1).startswith("od-")
    set_tiers(1)
    improve(fleet, "outdated")
    play(fleet, rounds=2, pause=24 * HOUR)
    assert fleet.get(f"node/{nodes_of(fleet)['a/primary/web']}").spec.tier == "spot"
