"""The bundle controller writes each job's address into the specs of the jobs that reference it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from rmctl.controllers.kinds.bundle.view import Peers
from rmctl.controllers.workloads.expansion.bundle_jobs import expand, run_fingerprint
from rmctl.controllers.workloads.peers import restarts_for_peers
from rmctl.controllers.workloads.rollout.batches import promoted
from rmctl.resources.kinds.job import LastExit
from rmctl.resources.kinds.job_fields.references import format_peers, reference_of
from rmctl.resources.names import Ref
from rmctl.resources.validation import Invalid
from tests.support.builders import a_job_entry
from tests.support.controllers_bundle import BundleStage

PORT = {"requirements": {"requiredHostPorts": ["5432/tcp"]}}
WEB_PORT = {"requirements": {"requiredHostPorts": ["81+/tcp"]}}


def web(*references: str, **fields: Any) -> dict[str, Any]:
    return a_job_entry(command=["serve", *(f"${{job.{reference}}}" for reference in references)], **fields)


def refresh_peers(stage: BundleStage, **others: BundleStage) -> BundleStage:
    """Refresh the bundle's view of its peers, on nodes with the addresses 10.0.0.a, 10.0.0.b and so on."""
    jobs = {"ch": tuple(stage.jobs.values())} | {name: tuple(other.jobs.values()) for name, other in others.items()}
    addresses = {f"node-{letter}": f"10.0.0.{letter}" for letter in "abcdef"}
    active = {name: state.role for name, other in others.items() if (state := other.bundle.status.active)}
    stage.neighbours = Peers(jobs, addresses, active)
    return stage


def peers(stage: BundleStage, name: str = "ch.primary.web") -> dict[str, str]:
    return format_peers(stage.jobs[name].spec.peers)


def placed(stage: BundleStage, **nodes: str) -> BundleStage:
    """Mark these primary jobs as running on the given nodes, with the peer addresses from their specs."""
    for name, node in nodes.items():
        full = f"ch.primary.{name.replace('_', '-')}"
        stage.job(full, node=node, ready_at=1.0, peers=format_peers(stage.jobs[full].spec.peers))
    return stage


def pair() -> BundleStage:
    stage = BundleStage.of(web("db.address", "db.port"), a_job_entry("db", **PORT))
    stage.run()
    assert stage.jobs["ch.primary.web"].spec.peers == {"db": ()}
    refresh_peers(stage.job("ch.primary.db", "starting", (False, "Starting"), node="node-a")).run()
    return refresh_peers(placed(stage, web="node-b", db="node-a"))


def test_a_reference_has_a_value_before_the_job_is_ready() -> None:
    assert peers(pair()) == {"db": "10.0.0.a:5432"}
    assert pair().bundle.status.uses == ("db",)


def test_a_job_without_a_node_keeps_its_last_address() -> None:
    stage = pair()
    for phase, node in (("pending", None), ("backoff", None), ("starting", "node-unknown")):
        refresh_peers(stage.job("ch.primary.db", phase, (False, "NoFit"), node=node, plans=1)).run()
        assert peers(stage) == {"db": "10.0.0.a:5432"}
    refresh_peers(stage.job("ch.primary.db", "starting", (False, "Starting"), node="node-c")).run()
    (peer,) = stage.jobs["ch.primary.web"].spec.peers["db"]
    assert (peer.node, peer.moved_from, peer.address) == ("node-c", "node-a", "10.0.0.c")
    refresh_peers(stage.mark_observed()).run()
    assert stage.jobs["ch.primary.web"].spec.peers["db"] == (peer,)


def test_two_jobs_may_reference_each_other() -> None:
    stage = BundleStage.of(web("db.address"), a_job_entry("db", command=["db", "${job.web.address}"]))
    stage.run()
    refresh_peers(stage.all("starting", (False, "Starting"), node="node-a")).run()
    assert (peers(stage), peers(stage, "ch.primary.db")) == ({"db": "10.0.0.a"}, {"web": "10.0.0.a"})


def test_references_resolve_within_the_same_replica() -> None:
    stage = BundleStage.of(web("db.address"), a_job_entry("db"), resiliencePolicy={})
    stage.run()
    stage.all(node="node-a").job("ch.backup.db", node="node-b")
    refresh_peers(stage).run()
    assert (peers(stage), peers(stage, "ch.backup.web")) == ({"db": "10.0.0.a"}, {"db": "10.0.0.b"})


def test_an_all_reference_waits_for_each_first_placement_and_omits_unschedulable_members() -> None:
    stage = BundleStage.of(a_job_entry(count=3, **WEB_PORT), a_job_entry("proxy", command=["p", "${job.web.all}"]))
    stage.run()
    refresh_peers(placed(stage, web="node-a", web_2="node-b")).run()
    assert peers(stage, "ch.primary.proxy") == {}
    refresh_peers(stage.job("ch.primary.web-3", "pending", (False, "NoFit"), plans=1)).run()
    assert peers(stage, "ch.primary.proxy") == {"web.all": "10.0.0.a:81,10.0.0.b:82"}
    refresh_peers(placed(stage, web_3="node-c").job("ch.primary.web", "pending", (False, "NoFit"), plans=1)).run()
    assert peers(stage, "ch.primary.proxy") == {"web.all": "10.0.0.a:81,10.0.0.b:82,10.0.0.c:83"}


def test_a_job_never_restarts_for_its_own_move() -> None:
    stage = BundleStage.of(web("web.all", "web-2.address", count=2, **WEB_PORT))
    stage.run()
    refresh_peers(placed(stage, web="node-a", web_2="node-b")).run()
    assert peers(stage) == {"web-2": "10.0.0.b:82", "web.all": "${node.address}:81,10.0.0.b:82"}
    assert peers(stage, "ch.primary.web-2") == {
        "web-2": "${node.address}:82", "web.all": "10.0.0.a:81,${node.address}:82",
    }  # fmt: skip


def test_a_cross_bundle_reference_falls_back_to_the_backup_and_is_sticky() -> None:
    shop = BundleStage.of(a_job_entry("db", **PORT), resiliencePolicy={})
    shop.bundle = replace(shop.bundle, ref=Ref("bundle", "shop", "default"))
    shop.run()
    stage = BundleStage.of(web("shop/db.address", "shop/db.port"))
    stage.run()
    assert stage.jobs["ch.primary.web"].labels["rmctl/uses.shop"] == "true"
    shop.job("shop.primary.db", "pending", (False, "NoFit"), plans=1).job("shop.backup.db", node="node-b").run()
    refresh_peers(stage, shop=shop).run()
    assert peers(stage) == {"shop/db": "10.0.0.b:5432"}
    shop.job("shop.primary.db", node="node-a").run()
    refresh_peers(placed(stage, web="node-c"), shop=shop).run()
    assert peers(stage) == {"shop/db": "10.0.0.b:5432"}
    shop.job("shop.backup.db", "pending", (False, "NoFit"), node=None, plans=1).run()
    refresh_peers(stage, shop=shop).run()
    assert peers(stage) == {"shop/db": "10.0.0.a:5432"}
    refresh_peers(placed(stage, web="node-c")).run()
    assert peers(stage) == {"shop/db": "10.0.0.a:5432"}, "the address outlives the deleted bundle"


def test_an_unresolved_new_reference_does_not_stop_the_running_job() -> None:
    stage = pair()
    stage.change(web("db.address", "cache.address"), a_job_entry("db", **PORT), a_job_entry("cache")).run()
    assert stage.jobs["ch.primary.web"].spec.command == ("serve", "${job.db.address}", "${job.db.port}")
    refresh_peers(stage.mark_observed().job("ch.primary.cache", "pending", (False, "NoFit"), plans=1)).run()
    assert stage.condition_tuple() == (
        "False",
        "NoFit",
        "2 of 3 jobs running, 1 waiting; ch/primary/web is waiting for the address of cache",
    )
    refresh_peers(placed(stage, cache="node-c")).run()
    assert peers(stage) == {"cache": "10.0.0.c", "db": "10.0.0.a:5432"}


def held_for_an_address(count: int = 1) -> BundleStage:
    """Return a bundle whose rollout has released `web`, which cannot get the address in its new spec."""
    cache = a_job_entry("cache")
    stage = BundleStage.of(web(count=count), cache).up()
    stage.change(web("cache.address", count=count), cache)
    refresh_peers(stage).run()
    return stage


def halt_of(stage: BundleStage) -> tuple[str, str] | None:
    halt = stage.bundle.status.rollout.halt
    return None if halt is None else (halt.reason, halt.message)


def test_a_rollout_times_out_while_a_job_is_held_for_an_address() -> None:
    stage = held_for_an_address()
    assert stage.run().requeue_after == 600
    assert stage.condition_tuple()[2].count("is waiting for the address of cache") == 1
    stage.now += 600
    events = [event.type for _ in range(3) for event in stage.run().events]
    assert events == ["RolloutFailed"]
    assert halt_of(stage) == (
        "TimedOut",
        "ch/primary/web: not ready with the new spec within 10m: is waiting for the address of cache",
    )
    assert stage.jobs["ch.primary.web"].spec.command == ("serve",)


def test_a_job_gets_a_new_timeout_once_it_has_the_address() -> None:
    stage = held_for_an_address()
    stage.now += 600
    stage.run()
    refresh_peers(placed(stage, cache="node-c")).run()
    assert (stage.run().requeue_after, halt_of(stage), peers(stage)) == (600, None, {"cache": "10.0.0.c"})


def test_a_crash_of_a_held_job_is_not_blamed_on_the_new_version() -> None:
    stage = held_for_an_address()
    crash = LastExit(at=stage.now, cause="exited", code=1, ran_seconds=1)
    stage.job("ch.primary.web", last_exit=crash, consecutive_failures=1).run()
    assert halt_of(stage) is None


def test_a_promotion_skips_a_job_that_is_held_for_an_address() -> None:
    stage = held_for_an_address(count=2)
    stage.now += 600
    stage.run()
    status = stage.bundle.status
    stage.bundle = replace(stage.bundle, status=status.model_copy(update={"rollout": promoted(status.rollout)}))
    for _ in range(3):
        stage.run()
        assert (halt_of(stage), [job.name for job in stage.bundle.status.rollout.awaited]) == (
            None,
            ["ch.primary.web-2"],
        )


def three_db_clients() -> BundleStage:
    stage = BundleStage.of(web("db.address", count=3), a_job_entry("db"))
    stage.run()
    refresh_peers(placed(stage, db="node-a")).run()
    return refresh_peers(placed(stage, web="node-a", web_2="node-b", web_3="node-c"))


def moved(stage: BundleStage) -> list[str]:
    return [name.removeprefix("ch.primary.") for name in stage.jobs if "10.0.0.d" in peers(stage, name).values()]


def test_all_jobs_get_a_new_address_concurrently() -> None:
    """Disruption permits still make them restart one at a time."""
    stage = three_db_clients()
    refresh_peers(placed(stage, db="node-d")).run()
    assert moved(stage) == ["web", "web-2", "web-3"]


READY_FILE = {"each": "web", "ready": True, "text": "${each.address}"}
NODES = {"web": "node-a", "web-2": "node-b", "web-3": "node-c"}


def a_proxy(**files: Any) -> dict[str, Any]:
    return a_job_entry("proxy", reloadSignal="HUP", files=files or {"upstream": READY_FILE})


def serving(stage: BundleStage, prefix: str = "ch.primary") -> BundleStage:
    for port, (name, node) in enumerate(NODES.items(), 81):
        stage.job(f"{prefix}.{name}", node=node, ports=(f"{port}/tcp",))
    return stage


def behind_a_proxy(**files: Any) -> BundleStage:
    stage = BundleStage.of(a_job_entry(count=3, **WEB_PORT), a_proxy(**files))
    stage.run()
    refresh_peers(serving(stage)).run()
    return stage.job("ch.primary.proxy", node="node-d")


def listed(stage: BundleStage, key: str = "web.ready", **others: BundleStage) -> str:
    refresh_peers(stage, **others).run()
    return ",".join(map(str, stage.jobs["ch.primary.proxy"].spec.peers[key])).replace("10.0.0.", "")


@pytest.mark.parametrize(
    ("phase", "ready"),
    [
        ("running", (False, "NotReady")),
        ("running", (None, "NodeSilent")),
        ("starting", (False, "Starting")),
        ("stopping", (False, "Stopping")),
        ("dormant", (True, "Dormant")),
    ],
)
def test_a_ready_list_omits_a_job_that_is_not_serving(phase: str, ready: tuple[bool | None, str]) -> None:
    assert listed(behind_a_proxy().job("ch.primary.web-2", phase, ready)) == "a:81,c:83"


def test_a_ready_list_omits_a_job_that_is_being_deleted() -> None:
    stage = behind_a_proxy().change(a_job_entry(count=2, **WEB_PORT), a_proxy())
    refresh_peers(stage).run()
    assert listed(stage) == "a:81,b:82"


def test_a_job_with_a_deferred_update_stays_listed_with_the_port_of_its_instance() -> None:
    stage = behind_a_proxy().job("ch.primary.web-2", ready=(False, "Busy"), kept=True, ports=("70/tcp",))
    assert listed(stage) == "a:81,b:70,c:83"


def test_a_ready_list_holds_all_placed_jobs_while_none_is_ready() -> None:
    assert listed(behind_a_proxy().all("starting", (False, "Starting"))) == "a:81,b:82,c:83"


def test_one_job_may_have_a_ready_list_and_a_plain_list_of_an_entry() -> None:
    stage = behind_a_proxy(upstream=READY_FILE, scrape=READY_FILE | {"ready": False})
    stage.job("ch.primary.web", ready=(False, "NotReady"))
    assert (listed(stage), listed(stage, "web.all")) == ("b:82,c:83", "a:81,b:82,c:83")


def test_an_unchanged_ready_list_writes_no_job() -> None:
    stage = behind_a_proxy().job("ch.primary.web", "starting", (False, "Starting"))
    refresh_peers(stage).run()
    stage.job("ch.primary.web", "starting", (False, "Starting"), node="node-e")
    stage.job("ch.primary.web-2", ready=(False, "Reloading"), kept=True)
    assert refresh_peers(stage).run().children == ()


def test_a_cross_bundle_ready_list_fails_over_to_the_backup() -> None:
    shop = BundleStage.of(a_job_entry(count=3, **WEB_PORT), resiliencePolicy={})
    shop.bundle = replace(shop.bundle, ref=Ref("bundle", "shop", "default"))
    shop.run()
    serving(shop, "shop.primary").job("shop.backup.web", node="node-f", ports=("81/tcp",))
    stage = BundleStage.of(a_proxy(upstream=READY_FILE | {"each": "shop/web"}))
    assert listed(stage, "shop/web.ready", shop=shop) == "a:81,b:82,c:83"
    assert stage.jobs["ch.primary.proxy"].labels["rmctl/uses.shop"] == "true"
    shop.references = [reference_of("shop/web.ready")]
    shop.run()
    for name in NODES:
        shop.job(f"shop.primary.{name}", ready=(False, "NotReady"))
    shop.run()
    assert listed(stage, "shop/web.ready", shop=shop) == "f:81"


def test_the_ready_field_restarts_nothing() -> None:
    plain, ready = (behind_a_proxy(upstream=READY_FILE | {"ready": value}) for value in (False, True))
    assert run_fingerprint(plain.jobs["ch.primary.proxy"].spec) == run_fingerprint(ready.jobs["ch.primary.proxy"].spec)


def test_a_ready_list_requires_a_reload_signal() -> None:
    spec = BundleStage.of(a_job_entry(**WEB_PORT), a_job_entry("proxy", files={"up": READY_FILE})).bundle.spec
    with pytest.raises(Invalid) as caught:
        expand("ch", spec, {})
    assert str(caught.value.errors[0]) == (
        "spec.jobs[1].files.up.ready: `true` requires reloadSignal (HUP, USR1 or USR2), "
        "which notifies the job when the list changes"
    )


LISTED = {"files": {"upstream": {"each": "web", "text": "${each.address}"}}}


@pytest.mark.parametrize(
    ("proxy", "count", "restarts"),
    [
        ({"env": {"TO": "${job.web.all}"}}, 3, True),
        ({"env": {"TO": "${job.web.all}"}}, 2, False),
        ({"env": {"TO": "${job.web.address}"}}, 3, False),
        ({"env": {"TO": "${job.shop/web.all}"}}, 3, False),
        (LISTED, 1, True),
        (LISTED | {"reloadSignal": "HUP"}, 1, False),
    ],
)
def test_a_plan_predicts_which_jobs_a_count_change_restarts(proxy: dict[str, Any], count: int, restarts: bool) -> None:
    def specs(members: int) -> dict[str, Any]:
        stage = BundleStage.of(a_job_entry(count=members, **WEB_PORT), a_job_entry("proxy", **proxy))
        stage.run()
        return {name: job.spec for name, job in stage.jobs.items()}

    current = specs(2)
    assert restarts_for_peers(current["ch.primary.proxy"], current.values(), specs(count).values()) is restarts
