"""What an edit does to a bundle's existing jobs, and what the write says, with the real store and controllers."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rmctl.cli.manifests.one_off import OneOff, Resolved, bundle_of
from rmctl.controllers.fleet import drains
from rmctl.controllers.kinds.bundle.view import Peers
from rmctl.controllers.workloads.disruption.policy import is_serving
from rmctl.resources.instants import rfc3339
from rmctl.store import queue
from tests.support.array_fleet import ArrayFleet, array_fleet
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.bundle_writes import V2, apply, apply_all, patch, serving, set_ready, sized
from tests.support.cloud_stage import Clouds
from tests.support.controllers_bundle import BundleStage
from tests.support.elastic_fleet import Agent, ref_of
from tests.support.http_serving import a_document
from tests.support.shop_bundle import declare_lost, delay_stops

WEB, RUN = "job/w/primary/web", "job/w/primary/run"
KEPT = "w/primary/web-2, w/primary/web-3 are no longer in the spec, but keep running until the rollout is complete"


@pytest.fixture
def fleet(tmp_path: Path, clouds: Clouds) -> Iterator[ArrayFleet]:
    with array_fleet(tmp_path, clouds) as instance:
        instance.apply("pool/local", a_pool())
        instance.join("n1", vcpu=4)
        yield instance


def starts(fleet: ArrayFleet) -> int:
    return sum(len(agent.starts) for agent in fleet.agents.values())


# Surplus jobs


@pytest.mark.parametrize(
    ("before", "after", "during", "new"),
    [
        (a_bundle(a_job_entry(count=3)), a_bundle(a_job_entry(**V2)), ["web-2", "web-3"], ["web"]),
        (a_bundle(a_job_entry(count=3)), a_bundle(a_job_entry(count=2, **V2)), ["web-2", "web-3"], ["web", "web-2"]),
        (a_bundle(a_job_entry()), a_bundle(a_job_entry("www", **V2)), ["web"], ["www"]),
        (a_bundle(a_job_entry(), resiliencePolicy={}), a_bundle(a_job_entry(**V2)), ["backup.web"], ["web"]),
        (a_bundle(a_job_entry(), a_job_entry("cache")), a_bundle(a_job_entry(**V2)), ["cache"], ["web"]),
    ],
    ids=["3 to 1", "3 to 2", "renamed", "backup removed", "entry removed"],
)
def test_surplus_jobs_serve_until_the_others_have_passed(
    fleet: ArrayFleet, before: Any, after: Any, during: list[str], new: list[str]
) -> None:
    apply_all(fleet, a_document("bundle", "w", before))
    fleet.becomes_ready = False
    apply_all(fleet, a_document("bundle", "w", after | {"update": {"minReadySeconds": 10}}))
    assert serving(fleet) == during
    for name in new:
        surplus = fleet.get("bundle/w").status.surplus
        set_ready(fleet, f"job/w/primary/{name}")
        assert fleet.get("bundle/w").status.surplus == surplus != ()
        fleet.advance(10)
    assert (serving(fleet), len(fleet.list("job")), fleet.get("bundle/w").status.surplus) == (new, len(new), ())


def test_a_template_change_and_a_lower_count_in_one_apply(fleet: ArrayFleet) -> None:
    def documents(count: int, version: str) -> list[Any]:
        template = a_document("template", "base", {"env": {"V": version}})
        return [template, a_document("bundle", "w", a_bundle(a_job_entry(count=count, template="base")))]

    apply_all(fleet, *documents(3, "1"))
    set_ready(fleet, WEB, False)
    fleet.becomes_ready = False
    kept = "w/primary/web-2, w/primary/web-3 will keep running until it is, or needs the capacity"
    assert apply_all(fleet, *documents(1, "2")) == [f"w/primary/web is not ready, so {kept}"]
    assert serving(fleet) == ["web-2", "web-3"]


def test_a_halted_rollout_keeps_the_surplus_jobs_and_says_so(fleet: ArrayFleet) -> None:
    apply(fleet, a_job_entry(count=3))
    fleet.becomes_ready = False
    apply(fleet, a_job_entry(**V2))
    fleet.exit(WEB, 1)
    fleet.restart_server()
    fleet.advance(5)
    assert (serving(fleet), fleet.get("bundle/w").status.rollout.phase) == (["web-2", "web-3"], "stopped")
    assert fleet.condition("bundle/w")[1].endswith(KEPT)
    assert fleet.condition("bundle/w", "Available")[0] == "PrimaryRunning"
    assert "`rmctl stop w/primary/web-2 --now`" in str(fleet.why("job/w/primary/web-2"))
    set_ready(fleet, "job/w/primary/web-2", False)
    patch(fleet, "job/w/primary/web-3", active=False, restartedAt=rfc3339(fleet.clock.time))
    assert fleet.get("bundle/w").status.surplus == ("w/primary/web-2",), "it may recover, unlike a stopped job"


def test_a_higher_count_takes_the_surplus_jobs_back(fleet: ArrayFleet) -> None:
    apply(fleet, a_job_entry(count=3))
    instance = fleet.get("job/w/primary/web-3").status.instance_id
    fleet.becomes_ready = False
    apply(fleet, a_job_entry(**V2))
    fleet.becomes_ready = True
    apply(fleet, a_job_entry(count=3))
    assert (len(serving(fleet)), fleet.get("job/w/primary/web-3").status.instance_id) == (3, instance)


def test_a_lower_count_during_a_rollout_waits_for_it(fleet: ArrayFleet) -> None:
    apply(fleet, a_job_entry(count=3))
    fleet.becomes_ready = False
    apply(fleet, a_job_entry(count=3, **V2))
    apply(fleet, a_job_entry(**V2))
    assert serving(fleet) == ["web-2", "web-3"]
    set_ready(fleet, WEB)
    fleet.advance(5)
    assert (serving(fleet), starts(fleet)) == (["web"], 4)


def test_a_lower_count_keeps_one_job_for_each_that_is_moving(fleet: ArrayFleet) -> None:
    apply(fleet, a_job_entry(count=3))
    fleet.join("n2")
    fleet.becomes_ready = False
    fleet.write(lambda tx: drains.request(tx, "n1", {"whenEmpty": "keep"}))
    fleet.advance(2)
    apply(fleet, a_job_entry())
    assert serving(fleet) == ["web-2"]
    assert fleet.condition("bundle/w")[1].endswith("keeps running until w/primary/web is ready")
    set_ready(fleet, WEB)
    assert serving(fleet) == ["web"]


@pytest.mark.parametrize(("active", "kept"), [({}, ["web-2"]), ({"active": False}, [])], ids=["starts", "stopped"])
def test_a_lower_count_waits_for_a_manual_job_that_the_same_change_starts(
    fleet: ArrayFleet, active: dict[str, bool], kept: list[str]
) -> None:
    apply(fleet, a_job_entry(count=2, startMode="manual"))
    patch(fleet, "job/w/primary/web-2", active=True)
    patch(fleet, WEB, **active)
    fleet.becomes_ready = False
    apply(fleet, a_job_entry())
    assert serving(fleet) == kept


@pytest.mark.parametrize("version", [{}, V2], ids=["same version", "new version"])
@pytest.mark.parametrize("fails", [False, True])
def test_a_removed_entry_serves_until_the_manual_job_that_replaces_it_has_passed(
    fleet: ArrayFleet, version: dict[str, Any], fails: bool
) -> None:
    apply(fleet, a_job_entry(), a_job_entry("next", startMode="manual"))
    fleet.becomes_ready = False
    apply(fleet, a_job_entry("next", **version))
    assert serving(fleet) == ["web"]
    if fails:
        fleet.exit("job/w/primary/next", 1)
    else:
        set_ready(fleet, "job/w/primary/next")
    fleet.advance(5)
    expected = (["web"], "stopped") if fails else (["next"], "idle")
    assert (serving(fleet), fleet.get("bundle/w").status.rollout.phase) == expected


def test_a_stopped_job_is_not_awaited_after_a_change_to_its_start_mode(fleet: ArrayFleet) -> None:
    apply(fleet, a_job_entry(), a_job_entry("next", startMode="manual"))
    patch(fleet, "job/w/primary/next", active=False)
    apply(fleet, a_job_entry("next"))
    assert (serving(fleet), fleet.get("bundle/w").status.rollout.phase) == ([], "idle")


def a_silent_backup_is_removed_by_an_update(fleet: ArrayFleet) -> Agent:
    fleet.join("n2", vcpu=4)
    apply(fleet, a_job_entry(), resiliencePolicy={"sameNode": "forbid"})
    agent = fleet.agents[node := fleet.get("job/w/backup/web").status.node]
    fleet.disconnect(node)
    fleet.advance(20)
    fleet.becomes_ready = False
    apply(fleet, a_job_entry(**V2))
    return agent


def test_a_surplus_job_on_a_silent_node_serves_during_the_update_if_the_node_returns(fleet: ArrayFleet) -> None:
    agent = a_silent_backup_is_removed_by_an_update(fleet)
    assert (serving(fleet), fleet.get("bundle/w").status.surplus) == (["web"], ("w/backup/web",))
    fleet.reconnect(agent)
    fleet.advance(5)
    assert serving(fleet) == ["backup.web"]
    assert fleet.condition("bundle/w", "Available")[0] == "BackupRunning"
    set_ready(fleet, WEB)
    fleet.advance(30)
    assert serving(fleet) == ["web"]


def test_a_surplus_job_on_a_lost_node_does_not_hold_the_update(fleet: ArrayFleet) -> None:
    a_silent_backup_is_removed_by_an_update(fleet)
    fleet.becomes_ready = True
    fleet.advance(120)
    assert (serving(fleet), len(fleet.list("job")), fleet.condition("bundle/w")[0]) == (["web"], 1, "AllRunning")


def test_a_surplus_job_that_may_be_serving_is_kept_rather_than_one_that_never_was(fleet: ArrayFleet) -> None:
    fleet.becomes_ready = False
    apply(fleet, a_job_entry(count=3))
    set_ready(fleet, "job/w/primary/web-3")
    fleet.disconnect("n1")
    fleet.advance(20)
    apply(fleet, a_job_entry())
    assert fleet.get("bundle/w").status.surplus == ("w/primary/web-3",)


def test_all_at_once_deletes_surplus_jobs_immediately_and_warns(fleet: ArrayFleet) -> None:
    apply(fleet, a_job_entry(count=2))
    set_ready(fleet, WEB, False)
    assert apply(fleet, a_job_entry(), update={"strategy": "allAtOnce"}) == [
        "w/primary/web is not ready, and the change deletes the ready jobs: w/web will have none"
    ]
    assert serving(fleet) == []


def test_renamed_jobs_take_over_their_ports_one_at_a_time(fleet: ArrayFleet) -> None:
    apply(fleet, a_job_entry(count=3, **sized(0.5, "80+/tcp")))
    fleet.becomes_ready = False
    apply(fleet, a_job_entry("www", count=3, **sized(0.5, "80+/tcp")))
    for _ in range(3):
        (starting,) = (job for job in fleet.list("job") if job.status.node and not is_serving(job))
        assert len(serving(fleet)) == 2
        set_ready(fleet, f"job/w/primary/{starting.spec.job_name}")
    assert serving(fleet) == ["www", "www-2", "www-3"]


def test_only_as_many_surplus_jobs_give_way_as_the_new_version_needs(fleet: ArrayFleet) -> None:
    apply(fleet, a_job_entry(count=4))
    fleet.becomes_ready = False
    apply(fleet, a_job_entry(**sized(3)))
    assert (serving(fleet), fleet.get(WEB).status.node) == (["web-2"], "n1")


@pytest.mark.parametrize("name", ["web", "www"])
def test_no_surplus_job_gives_way_to_a_version_that_cannot_fit(fleet: ArrayFleet, name: str) -> None:
    apply(fleet, a_job_entry(count=2))
    apply(fleet, a_job_entry(name, **sized(64)))
    assert serving(fleet) == ["web", "web-2"]


def test_a_renamed_job_that_must_not_run_twice_is_deleted_immediately(fleet: ArrayFleet) -> None:
    database = {"image": "db:1", "container": {"volumes": {"/data": "data"}}}
    apply(fleet, a_job_entry("db", **database), volumes=["data"])
    fleet.becomes_ready = False
    apply(fleet, a_job_entry("database", **database), volumes=["data"])
    assert [job.spec.job_name for job in fleet.list("job")] == ["database"]


ROUTED = {**sized(0.5, "80+/tcp"), "routes": [{"host": "shop.test", "tls": False}]}


@pytest.mark.parametrize(
    "fields",
    [
        {"onDisconnect": "hold"},
        {"onDisconnect": "stop"},
        {"onDisconnect": "hold", **ROUTED},
        {"image": "db:1", "container": {"volumes": {"/data": "/srv/data"}}},
    ],
)
def test_a_renamed_job_that_must_not_run_twice_starts_after_the_old_one_has_exited(fleet, monkeypatch, fields):
    apply(fleet, a_job_entry(**fields))
    fleet.join("n2", vcpu=4)
    old = fleet.get(WEB).status.instance_id
    delay_stops(fleet, "n1", WEB, monkeypatch)
    apply(fleet, a_job_entry("www", **fields))
    fleet.advance(5)
    reason, message = fleet.condition("job/w/primary/www")
    assert (starts(fleet), reason) == (1, "WaitingForJob")
    assert "waiting for w/primary/web to stop" in message
    fleet.agents["n1"].report(old, state="exited", signal=15, cause="stopped")
    fleet.advance(30, step=5)
    assert serving(fleet) == ["www"]


def test_a_renamed_job_with_hold_waits_for_a_silent_node_but_delays_no_other_entry(fleet: ArrayFleet) -> None:
    apply(fleet, a_job_entry(onDisconnect="hold"))
    fleet.join("n2", vcpu=4)
    fleet.disconnect("n1")
    fleet.advance(120, step=5)
    apply(fleet, a_job_entry("www", onDisconnect="hold"), a_job_entry("cache"))
    fleet.advance(600, step=20)
    assert serving(fleet) == ["cache"]
    declare_lost(fleet, "n1")
    fleet.advance(5)
    assert serving(fleet) == ["cache", "www"]


def test_a_renamed_primary_still_waits_once_its_backup_has_started(fleet, monkeypatch):
    fleet.join("n2", vcpu=4)
    apply(fleet, a_job_entry(onDisconnect="hold"), resiliencePolicy={})
    old = fleet.get(WEB).status
    delay_stops(fleet, old.node, WEB, monkeypatch)
    apply(fleet, a_job_entry("www", onDisconnect="hold"), resiliencePolicy={})
    fleet.advance(5)
    fleet.write(lambda tx: queue.enqueue(tx, ref_of("job/w/primary/www")))
    assert serving(fleet) == ["backup.www"]
    fleet.agents[old.node].report(old.instance_id, state="exited", signal=15, cause="stopped")
    fleet.advance(5)
    assert sorted(serving(fleet)) == ["backup.www", "www"]


def test_a_proxy_keeps_its_ready_list_until_the_renamed_entry_is_ready() -> None:
    def entries(name: str, port: int) -> list[Any]:
        upstreams = {"each": name, "ready": True, "text": "${each.address}:${each.port}"}
        proxy = a_job_entry("proxy", files={"upstreams": upstreams}, reloadSignal="HUP")
        return [a_job_entry(name, **sized(1, f"{port}/tcp")), proxy]

    def lists_after_reconcile() -> list[str]:
        stage.neighbours = Peers({"ch": list(stage.jobs.values())}, {"n1": "10.0.0.1"})
        stage.run()
        return list(stage.jobs["ch.primary.proxy"].spec.peers)

    stage = BundleStage.of(*entries("web", 80)).up().all(node="n1", ports=("80/tcp",))
    assert lists_after_reconcile() == ["web.ready"]
    stage.mark_observed().change(*entries("www", 81))
    assert lists_after_reconcile() == ["web.ready"]
    stage.mark_observed().job("ch.primary.www", "starting", (False, "Starting"), node="n1")
    assert lists_after_reconcile() == ["web.ready"]
    stage.job("ch.primary.www", ports=("81/tcp",))
    assert (lists_after_reconcile(), stage.bundle.status.surplus) == (["www.ready"], ("ch/primary/web",))


# One-off commands


def submit(fleet: ArrayFleet, **options: Any) -> dict[str, Any]:
    """Submit the bundle that `rmctl run` builds, and return its entry."""
    manifest = bundle_of(OneOff(["pg_dump"], **options), Resolved("w", "local", 29500, "", {}, {}))
    apply_all(fleet, manifest)
    return manifest["spec"]["jobs"][0]


def with_memory(entry: dict[str, Any]) -> dict[str, Any]:
    return entry | {"requirements": entry["requirements"] | {"requiredMemoryMiB": 64}}


def ignored(changes: str) -> str:
    remedy = "To run the command again with them, use `rmctl restart bundle/w`"
    return f"w/primary/run has already started, so these changes do not apply to it: {changes}. {remedy}"


@pytest.mark.parametrize(("code", "result"), [(0, "Completed"), (1, "Broken")])
def test_no_edit_runs_a_one_off_command_again(fleet: ArrayFleet, code: int, result: str) -> None:
    entry = submit(fleet, time_limit_seconds=3600)
    assert patch(fleet, "bundle/w", jobs=[with_memory(entry)]) == [ignored("requirements.requiredMemoryMiB")]
    fleet.exit(RUN, code)
    assert patch(fleet, "bundle/w", jobs=[entry | {"count": 2}]) == [ignored("requirements.essential, the set of jobs")]
    assert patch(fleet, "bundle/w", jobs=[entry | {"jobName": "dump"}]) == [ignored("the set of jobs")]
    assert patch(fleet, "bundle/w", jobs=[entry | {"log": {"keepMiB": 5}}]) == [ignored("log.keepMiB")]
    assert patch(fleet, "bundle/w", jobs=[entry], deleteAfterSeconds=60) == []
    assert (starts(fleet), fleet.condition("bundle/w")[0]) == (1, result)
    assert fleet.get("bundle/w").status.delete_at == fleet.get(RUN).status.last_exit.at + 60


def test_the_fields_that_controllers_add_are_not_named_as_ignored_edits(fleet: ArrayFleet) -> None:
    entry = submit(fleet, image="app:1") | {"container": {"volumes": {"/data": "pg_data"}}}
    patch(fleet, "bundle/w", jobs=[entry], volumes=["pg_data"])
    fleet.request("bundle/w", "restartedAt")
    fleet.advance(2)
    assert "volumeIds" in fleet.get(RUN).document
    assert patch(fleet, "bundle/w", jobs=[with_memory(entry)]) == [ignored("requirements.requiredMemoryMiB")]


@pytest.mark.parametrize(
    ("code", "request_field", "runs"), [(0, "restartedAt", 2), (1, "retriedAt", 2), (0, "retriedAt", 1)]
)
def test_a_restart_runs_the_edited_command(fleet: ArrayFleet, code: int, request_field: str, runs: int) -> None:
    entry = submit(fleet)
    fleet.exit(RUN, code)
    patch(fleet, "bundle/w", jobs=[entry | V2])
    patch(fleet, "bundle/w", **{request_field: "1970-01-01T00:16:50.000400Z"})
    assert [start.spec.env for start in fleet.agents["n1"].starts] == [{}, {"V": "2"}][:runs]
    if runs == 2:
        fleet.exit(RUN, 1)
    patch(fleet, "bundle/w", jobs=[entry])
    assert starts(fleet) == runs


def test_an_edit_applies_to_a_command_that_has_not_started(fleet: ArrayFleet) -> None:
    entry = submit(fleet, cpu=64)
    assert patch(fleet, "bundle/w", jobs=[entry | {"requirements": {"onRuntimeFailure": "drop"}}]) == []
    assert serving(fleet) == ["run"]


def test_an_edit_does_not_resize_the_gang_of_a_command(fleet: ArrayFleet) -> None:
    fleet.join("n2")
    entry = submit(fleet, nodes=2)
    patch(fleet, "bundle/w", jobs=[entry | {"count": 1}])
    assert (serving(fleet), starts(fleet)) == (["run", "run-2"], 2)


def test_a_changed_job_of_another_bundle_runs_again(fleet: ArrayFleet) -> None:
    entry = a_job_entry("run", runToCompletion=True, requirements={"onRuntimeFailure": "drop"})
    apply(fleet, entry)
    apply(fleet, entry | V2)
    fleet.exit(RUN, 0)
    assert starts(fleet) == 2


# Dependents and queues


def test_a_grown_array_names_the_dependents_that_will_not_run_again(fleet: ArrayFleet) -> None:
    report = a_job_entry("report", runToCompletion=True, after={"sweep": "completed"})
    apply(fleet, a_job_entry("sweep", tasks=2), report)
    apply(fleet, a_job_entry("mail", runToCompletion=True, after={"w/sweep": "ended"}), name="other")
    fleet.exit("job/w/primary/report", 0)
    stale = "{0} will not run again for the new results of sweep; to rerun it, run `rmctl restart {0}`"
    assert sorted(apply(fleet, a_job_entry("sweep", tasks=5), report)) == [
        stale.format("other/primary/mail"),
        stale.format("w/primary/report"),
    ]
    assert apply(fleet, a_job_entry("sweep", tasks=6, **V2), report | V2) == [
        "w/primary/sweep will not repeat the 5 tasks that it has started; only later ones will change",
        stale.format("other/primary/mail"),
    ]


def test_a_changed_job_names_its_finite_dependents_but_no_service(fleet: ArrayFleet) -> None:
    others = [a_job_entry(name, after={"prepare": "completed"}) for name in ("report", "web")]
    apply(fleet, a_job_entry("prepare"), *others)
    for name in ("prepare", "report"):
        fleet.exit(f"job/w/primary/{name}", 0)
    assert [text.split()[0] for text in apply(fleet, a_job_entry("prepare", **V2), *others)] == ["w/primary/report"]


@pytest.mark.parametrize("gang", [{}, {"gang": True, "count": 2}], ids=["job", "gang"])
@pytest.mark.parametrize("backfill", [False, True])
@pytest.mark.parametrize("write", ["memory", "time limit", "stop", "stop --now", "restart"])
def test_a_write_warns_exactly_if_it_costs_a_queued_job_its_place(
    fleet: ArrayFleet, gang: Any, write: str, backfill: bool
) -> None:
    fleet.apply("pool/local", {"queue": {"backfill": backfill}})
    apply(fleet, a_job_entry(**sized(4)), name="busy")
    entry = a_job_entry("run", timeLimitSeconds=60, **sized(1), **gang)
    apply(fleet, entry)

    def place() -> tuple[object, ...]:
        status = fleet.get(RUN).status
        return status.waiting_since, status.queue.nomination and status.queue.nomination.since

    before, now = place(), rfc3339(fleet.clock.time)
    name, change = {
        "memory": ("bundle/w", {"jobs": [with_memory(entry)]}),
        "time limit": ("bundle/w", {"jobs": [entry | {"timeLimitSeconds": 90}]}),
        "stop": (RUN, {"active": False}),
        "stop --now": (RUN, {"active": False, "restartedAt": now}),
        "restart": ("bundle/w", {"restartedAt": now}),
    }[write]
    warnings = patch(fleet, name, **change)
    patch(fleet, RUN, active=True)
    assert fleet.condition(RUN)[0] == "Queued"
    has_lost = place() != before
    assert ["will lose its place in the queue" in text for text in warnings] == [True] * has_lost
