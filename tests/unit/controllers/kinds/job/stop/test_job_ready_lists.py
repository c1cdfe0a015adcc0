"""Ready lists in the job controller: a proxy keeps its list current, and a listed job waits for it before it stops."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from rmctl.controllers.kinds.bundle.watches import endpoint_changed
from rmctl.controllers.kinds.job.stop.delisting import RELOAD_SECONDS, SIGNAL_TIMEOUT_SECONDS
from rmctl.controllers.providers.agent_commands import File
from rmctl.controllers.providers.job_files import files_of
from rmctl.resources.kinds.job import Job
from rmctl.resources.names import Ref
from tests.support.job_stage import JobStage, a_job, complete_start, stage

WEB = {"job": "ch/primary/web", "node": "node-a", "address": "at-node-a", "port": 81}
WEB_2 = {"job": "ch/primary/web-2", "node": "node-b", "address": "at-node-b", "port": 82}
TEXTS = {"v1": "${each.address}:${each.port};", "v2": "new ${each.port};"}
TOO_BIG = {"requiredCapacity": 100, "onRuntimeFailure": "avoidSpare"}


def upstream(digest: str = "v1", entry: str = "web", **fields: Any) -> dict[str, Any]:
    return {"up": {"digest": digest, "fill": True, "each": entry, "ready": True, **fields}}


def a_proxy(entry: str = "web", bundle: str = "ch", role: str = "primary") -> JobStage:
    names = {"name": f"{bundle}.{role}.proxy", "uid": "proxy", "bundle": bundle, "role": role, "jobName": "proxy"}
    peers = {f"{entry}.ready": [WEB, WEB_2]}
    return stage("node-a", **names, reloadSignal="HUP", files=upstream(entry=entry), peers=peers).up()


def relist(proxy: JobStage, *places: dict[str, Any]) -> JobStage:
    proxy.spec(peers=dict.fromkeys(proxy.job.spec.peers, places)).run()
    return proxy


def open_writes(proxy: JobStage) -> list[str]:
    return [key for key, record in proxy.effects.items() if record.kind == "WriteFiles" and not record.final]


def rendered(proxy: JobStage, key: str) -> Any:
    return files_of(proxy.effects[key].request, TEXTS.get, lambda _field, _where: "")


def deliver(proxy: JobStage) -> str:
    """Apply the only pending write, and return the file that the node receives."""
    (key,) = open_writes(proxy)
    proxy.respond(key, "applied").run()
    return str(rendered(proxy, key)[0].text)


def in_use(proxy: JobStage) -> list[int | None]:
    return sorted(place.port for place in proxy.job.status.ready_lists.get("web", ()))


def test_agent_receives_a_ready_list_rendered_like_a_plain_list() -> None:
    files = upstream() | {"all": upstream(ready=False)["up"]}
    proxy = stage(reloadSignal="HUP", files=files, peers={"web.ready": [WEB_2], "web.all": [WEB, WEB_2]}).up()
    assert rendered(proxy, "start/1/1") == (
        File("up", "at-node-b:82;", fill=True, secret=False),
        File("all", "at-node-a:81;at-node-b:82;", fill=True, secret=False),
    )


def test_a_changed_list_is_written_once_without_a_permit_and_the_job_stays_ready() -> None:
    proxy = relist(a_proxy(), WEB_2)
    assert (proxy.condition_tuple(), proxy.job.status.disruption) == (("True", "Running", "is running on node-a"), None)
    assert deliver(proxy) == "at-node-b:82;"
    relist(proxy, WEB_2 | {"movedFrom": "node-c"}).spec(priority=5).settle()
    assert open_writes(proxy) == []


def test_an_address_is_in_use_until_the_signal_and_then_its_job_is_enqueued() -> None:
    proxy = relist(a_proxy(), WEB_2)
    assert (in_use(proxy), proxy.decide().enqueue) == ([81, 82], ())
    decision = proxy.respond(*open_writes(proxy), "applied").run()
    assert (in_use(proxy), decision.enqueue) == ([82], (Ref("job", "ch.primary.web", "default"),))
    assert in_use(relist(proxy, WEB, WEB_2)) == [81, 82]


def test_list_change_during_a_write_is_written_next() -> None:
    proxy = relist(relist(a_proxy(), WEB_2), WEB)
    assert [deliver(proxy), deliver(proxy)] == ["at-node-b:82;", "at-node-a:81;"]


@pytest.mark.parametrize(
    "change", [{"requirements": TOO_BIG, "files": upstream("v2")}, {"active": False}], ids=["deferred", "stopped"]
)
def test_job_with_deferred_reloads_gets_its_list_rendered_into_the_old_files(change: dict[str, Any]) -> None:
    proxy = a_proxy().spec(**change)
    proxy.run()
    assert deliver(relist(proxy, WEB_2)) == "at-node-b:82;"
    assert in_use(proxy) == [82]


def test_new_files_wait_for_a_list_write_and_later_lists_keep_them() -> None:
    proxy = relist(a_proxy(), WEB_2)
    proxy.spec(files=upstream("v2")).run()
    assert [deliver(proxy), deliver(proxy)] == ["at-node-b:82;", "new 82;"]
    assert deliver(relist(proxy, WEB)) == "new 81;"


def test_list_writes_substitute_for_a_pruned_file_write() -> None:
    proxy = a_proxy()
    proxy.spec(files=upstream("v2")).run()
    deliver(proxy)
    deliver(relist(proxy, WEB))
    del proxy.effects["files/1/1/2"]
    proxy.after(60).settle()
    assert open_writes(proxy) == []


def test_rejected_list_stalls_the_job_and_is_not_retried() -> None:
    proxy = relist(a_proxy(), WEB_2)
    proxy.respond(*open_writes(proxy), "rejected", code="JOB_REJECTED_NO_PROGRAM", error="up is a directory").settle()
    problem = "up is a directory. Fix the error, then run `rmctl restart ch/primary/proxy` to apply the new files"
    assert (proxy.condition_tuple("Stalled"), in_use(proxy), open_writes(proxy)) == (
        ("True", "FilesRefused", problem),
        [81, 82],
        [],
    )


def a_web(**spec: Any) -> JobStage:
    web = stage("node-a", requirements={"requiredHostPorts": ["81/tcp"]}, **spec).up()
    web.report("ready", ports=("81/tcp",)).run()
    return web.node("node-b")


def a_ready_peer() -> Job:
    return a_job(a_web().job.status, name="ch.primary.web-2", uid="web-2", jobName="web-2", member=2)


def listed_by(proxy: JobStage, web: JobStage, *, alone: bool = False) -> JobStage:
    same_bundle = proxy.job.spec.bundle == "ch"
    web.sibling_jobs = [*([] if alone else [a_ready_peer()]), *([proxy.job] if same_bundle else [])]
    web.other_users = [] if same_bundle else [proxy.job]
    return web


def stops(web: JobStage) -> list[str]:
    return [key for key in web.effects if key.startswith("stop/")]


def update(web: JobStage) -> None:
    web.spec(env={"VERSION": "2"}).run()


def delete(web: JobStage) -> None:
    web.job = replace(web.job, deletion_timestamp=web.now)
    web.run()


def migrate(web: JobStage) -> None:
    web.migrate().settle()
    web.respond("prepare/1/2", "applied").report("prepared", f"{web.job.uid}.1.2").run()


def overlap(web: JobStage) -> None:
    web.spec(migrationStrategy="overlap", env={"VERSION": "2"}).settle()
    web.respond("start/1/2", "applied").report("ready", f"{web.job.uid}.1.2", ports=("81/tcp",)).run()


ORDERED_STOPS: dict[str, Callable[[JobStage], object]] = {
    "update": update,
    "restart": lambda web: web.spec(restartedAt="2026-01-01T00:00:00Z").run(),
    "stop now": lambda web: web.spec(active=False, restartedAt="2026-01-01T00:00:00Z").run(),
    "addresses": lambda web: web.spec(peers={"db": [{"job": "ch/primary/db", "address": "new"}]}).run(),
    "deletion": delete,
    "migration": migrate,
    "overlap": overlap,
}


@pytest.mark.parametrize("cause", ORDERED_STOPS)
def test_stop_waits_for_the_signal_and_the_reload_delay(cause: str) -> None:
    proxy = a_proxy()
    web = a_web(command=["run", "${job.db.address}"], peers={"db": [{"job": "ch/primary/db", "address": "old"}]})
    ORDERED_STOPS[cause](listed_by(proxy, web))
    listed_by(relist(proxy, WEB_2), web).after(3).settle()
    assert stops(web) == []
    deliver(proxy)
    assert listed_by(proxy, web).run().requeue_after == RELOAD_SECONDS
    assert stops(web) == []
    web.after(RELOAD_SECONDS).settle()
    assert (stops(web), web.job.status.pending_stops) == (["stop/1/1"], ())
    assert "ReloadTimedOut" not in [event.type for event in web.events]


def test_stop_reports_what_it_is_waiting_for_and_times_out() -> None:
    web = listed_by(a_proxy(), a_web())
    update(web)
    waiting = (
        "is stopping on node-a and will then restart; "
        "the stop is waiting for ch/primary/proxy to reload without its address"
    )
    assert (web.condition_tuple(), web.settle().requeue_after) == (
        ("False", "Stopping", waiting),
        SIGNAL_TIMEOUT_SECONDS,
    )
    web.after(SIGNAL_TIMEOUT_SECONDS).settle()
    assert stops(web) == ["stop/1/1"]
    (message,) = (event.message for event in web.events if event.type == "ReloadTimedOut")
    assert message == (
        "is stopping on node-a while still listed by ch/primary/proxy: no reload within 10s, so requests may fail."
        " See `rmctl why job/ch/primary/proxy`"
    )


def test_timeout_resets_after_a_server_restart() -> None:
    web = listed_by(a_proxy(), a_web())
    update(web)
    web.server_started_at = web.after(60).now
    assert (web.settle().requeue_after, stops(web)) == (SIGNAL_TIMEOUT_SECONDS, [])


def test_a_stop_waits_for_a_job_of_another_bundle() -> None:
    web = listed_by(a_proxy("ch/web", bundle="edge"), a_web())
    update(web)
    assert (stops(web), web.job.status.pending_stops[0].waiting_for) == ([], ("edge/primary/proxy",))


@pytest.mark.parametrize("proxy", [{"entry": "api"}, {"role": "backup"}, {"entry": "shop/web"}], ids=str)
def test_a_stop_does_not_wait_for_a_list_of_other_jobs(proxy: dict[str, str]) -> None:
    web = listed_by(a_proxy(**proxy), a_web())
    update(web)
    assert stops(web) == ["stop/1/1"]


def test_a_stop_waits_for_a_proxy_that_is_starting_with_its_address() -> None:
    proxy = a_proxy().ended()
    proxy.after(60).settle()
    proxy.respond("start/1/2", "applied").report("running").run()
    web = listed_by(relist(proxy, WEB_2), a_web())
    update(web)
    assert (stops(web), open_writes(proxy), in_use(proxy)) == ([], [], [81, 82])
    proxy.report("ready").run()
    deliver(proxy)
    assert in_use(proxy) == [82]


def test_a_stop_does_not_wait_for_a_proxy_that_has_exited() -> None:
    web = listed_by(a_proxy().ended(), a_web())
    update(web)
    assert stops(web) == ["stop/1/1"]


def test_the_only_ready_instance_does_not_wait_unless_its_replacement_is_ready() -> None:
    restarted, replaced = (listed_by(a_proxy(), a_web(), alone=True) for _ in range(2))
    update(restarted)
    overlap(replaced)
    assert (stops(restarted), stops(replaced)) == (["stop/1/1"], [])


def test_the_last_job_to_stop_enqueues_those_that_were_waiting() -> None:
    waiting, last = listed_by(a_proxy(), a_web()), a_web(name="ch.primary.web-2", uid="2", jobName="web-2", member=2)
    delete(waiting)
    last.sibling_jobs = [waiting.job]
    last.job = replace(last.job, deletion_timestamp=last.now)
    assert last.run().enqueue == (waiting.job.ref,)


def test_an_eviction_does_not_wait_and_ends_a_wait() -> None:
    evicted, updated = (listed_by(a_proxy(), a_web()) for _ in range(2))
    update(updated)
    for web in (evicted, updated):
        web.ending["node-a"] = web.now
        web.run()
        assert stops(web) == ["stop/1/1"]


def test_the_wait_does_not_shorten_the_timeout_of_a_move() -> None:
    unlisted, listed = a_web(), listed_by(a_proxy(), a_web())
    migrate(unlisted)
    migrate(listed)
    assert listed.job.status.move.reason == "the stop is waiting for ch/primary/proxy to reload without its address"
    listed.after(SIGNAL_TIMEOUT_SECONDS).run()
    left = [web.job.status.move.steps[-1].deadline - web.now for web in (unlisted, listed)]
    assert (left[1], listed.job.status.move.reason) == (left[0], "")


def test_a_change_of_readiness_enqueues_the_bundles_that_list_the_job() -> None:
    web = a_web()
    ready = web.job
    web.spec(requirements=TOO_BIG).run()
    deferred = web.job
    web.report("ready", ready=False).run()
    assert (endpoint_changed(ready, deferred), endpoint_changed(deferred, web.job)) == (False, True)


def test_a_primary_restarts_for_new_addresses_after_its_backup() -> None:
    old, new = ({"shop/db": [{"job": "shop/primary/db", "address": address}]} for address in ("old", "new"))
    spec = {"command": ["run", "${job.shop/db.address}"], "peers": old}
    primary, backup = stage(**spec).up(), stage(name="ch.backup.web", uid="b", role="backup", index=1, **spec).up()
    primary.sibling_jobs = [backup.spec(peers=new).job]
    primary.spec(peers=new).run()
    backup.sibling_jobs = [primary.job]
    assert backup.run().enqueue == (primary.job.ref,)
    assert (stops(primary), stops(backup)) == ([], ["stop/1/1"])
    backup.report("exited", "b.1.1", code=0).run()
    primary.sibling_jobs = [complete_start(backup).job]
    primary.run()
    assert stops(primary) == ["stop/1/1"]
