"""A restored server keeps the instances that were started after its backup, if it knows their spec."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rmctl.controllers.fleet import drains, restart_audit
from rmctl.resources.devices import Device
from rmctl.resources.instants import rfc3339
from rmctl.resources.records.effect import Deferred
from rmctl.store import effects
from rmctl.store.capacity import capacity_audit
from tests.fixtures.controller_fleets import one_node_fleet  # noqa: F401
from tests.support.builders import a_bundle, a_job_entry
from tests.support.disruptions import alive, protect, variants, waits_for
from tests.support.server_restores import back_up, restore_server, resume_server
from tests.support.traffic_fleet import traffic_fleet

JOB = "job/b/primary/j"
DOWNGRADE = (
    f"{JOB} is running a newer spec than the backup has; resuming downgrades it, and a protection may not prevent "
    "that. To keep it running, first apply the manifest that it is running"
)
VOLUME = {"image": "db:1", "container": {"volumes": {"/data": "data"}}}


def apply(fleet, version="1", *, update=None, **entry):
    entry = {"env": {"V": version}, "requirements": {"requiredCapacity": 0.25}, **entry}
    fleet.apply("bundle/b", a_bundle(a_job_entry("j", **entry), update=update or {}))
    fleet.advance(3)


def crash(fleet, job=JOB):
    fleet.exit(job, 1)
    fleet.advance(15, step=5)


def audit(fleet):
    with fleet.store.read() as tx:
        return restart_audit.audit(tx, fleet.facts.strays())


def versions(fleet):
    starts = ((agent, start) for agent in fleet.agents.values() for start in agent.starts)
    return sorted(start.spec.env["V"] for agent, start in starts if agent.instances[start.instance].alive)


def tables_sent_since(fleet, time):
    sent = [each for each in fleet.store.write(effects.list_all) if each.attempts and each.created_at >= time]
    return [str(each.request["table"]) for each in sent if each.kind == "WriteFiles"]


def assert_kept(fleet, before):
    starts = [len(agent.starts) for agent in fleet.agents.values()]
    assert audit(fleet) == ()
    resume_server(fleet)
    fleet.advance(30, step=5)
    assert alive(fleet) == before == {job.name: job.status.instance_id for job in fleet.list("job")}
    assert [len(agent.starts) for agent in fleet.agents.values()] == starts
    assert fleet.store.write(capacity_audit.audit) == ()


@pytest.mark.parametrize("is_late", [False, True])
@variants("entry", {}, VOLUME, {"runToCompletion": True}, {"onDisconnect": "stop"}, {"timeLimitSeconds": 9999})
def test_a_restarted_job_is_adopted_and_can_restart_again(fleet, tmp_path, entry, is_late):
    apply(fleet, **entry)
    protect(fleet, JOB)
    back_up(tmp_path)
    crash(fleet)
    before = alive(fleet)
    for agent in restore_server(fleet, tmp_path, without=["a"] if is_late else [], resume=is_late):
        fleet.advance(200, step=20)
        fleet._connect(agent)
    assert_kept(fleet, before)
    crash(fleet)
    assert fleet.is_running()
    assert len({start.instance for start in fleet.agents["a"].starts}) == 3


@pytest.mark.parametrize("order", ["ab", "ba", "b"])
def test_a_job_that_has_moved_is_adopted_whichever_node_connects_first(fleet, tmp_path, order):
    apply(fleet)
    fleet.join("b")
    back_up(tmp_path)
    fleet.write(lambda tx: drains.request(tx, "a", {}))
    fleet.advance(10)
    before = alive(fleet)
    agents = {agent.name: agent for agent in restore_server(fleet, tmp_path, without="ab", resume=False)}
    for name in order:
        fleet._connect(agents.pop(name))
        fleet.advance(3)
    for late in agents.values():
        resume_server(fleet)
        fleet._connect(late)
    assert_kept(fleet, before)
    crash(fleet)
    assert fleet.is_running()


def defer_start_behind_late_node(fleet, tmp_path, policy):
    """The job has moved to b since the backup. Returns b's agent, which has yet to connect to the resumed server."""
    apply(fleet, onDisconnect=policy)
    fleet.join("b")
    back_up(tmp_path)
    fleet.write(lambda tx: drains.request(tx, "a", {}))
    fleet.advance(10)
    (late,) = restore_server(fleet, tmp_path, without="b")
    fleet.advance(30, step=5)
    assert "which has not connected since" in fleet.get(JOB).status.conditions[0].message
    return late


@pytest.mark.parametrize("policy", ["hold", "stop"])
@pytest.mark.parametrize("fits_later", [True, False])
def test_a_withdrawn_start_neither_displaces_a_survivor_nor_blocks_the_next_start(fleet, tmp_path, policy, fits_later):
    late = defer_start_behind_late_node(fleet, tmp_path, policy)
    (survivor,) = (instance.id for instance in late.instances.values() if instance.alive)
    withdrawn = fleet.get(JOB).status.attempt
    fleet.agents["b"] = late
    fleet.restart_agent("b", rejoin=True, capacity_milli=100)
    fleet.advance(4)
    assert fleet.get(JOB).status.attempt > withdrawn  # a start under that ID would find itself already rejected
    if fits_later:
        fleet.restart_agent("b", rejoin=True, capacity_milli=2000)
    fleet.advance(30, step=5)
    assert fleet.is_running()
    assert (fleet.get(JOB).status.instance_id == survivor) == fits_later


def test_a_late_survivor_does_not_displace_its_replacement(fleet, tmp_path):
    apply(fleet)
    fleet.join("b")
    back_up(tmp_path)
    crash(fleet)
    (late,) = restore_server(fleet, tmp_path, without="b")
    fleet.advance(5)
    before = alive(fleet)
    fleet._connect(late)
    fleet.advance(1)
    assert_kept(fleet, before)


def test_a_late_survivor_does_not_displace_a_start_that_is_being_retried(fleet, tmp_path):
    def claim_again(tx):
        (start,) = (each for each in effects.list_open(tx, uid) if each.kind == "StartJob")
        effects.record_result(tx, effects.claim_one(tx, start, token=lambda: "1", lease=60), Deferred("is busy", 0))
        return effects.claim_one(tx, start, token=lambda: "2", lease=60).record

    apply(fleet)
    uid = fleet.get(JOB).uid
    fleet.join("b")
    back_up(tmp_path)
    crash(fleet)
    (late,) = restore_server(fleet, tmp_path, without="b", resume=False)
    fleet.advance(5)
    in_flight = fleet.store.write(claim_again)
    fleet._connect(late)
    fleet.advance(1)
    assert fleet.get(JOB).status.instance_id == in_flight.request["instance"]


@pytest.mark.parametrize("is_applied_early", [False, True])
@variants("entry", {"count": 3}, VOLUME, {"migrationStrategy": "overlap"}, {"image": "app:1", "count": 2})
def test_following_the_audits_advice_keeps_a_newer_spec_running(fleet, tmp_path, entry, is_applied_early):
    apply(fleet, **entry)
    back_up(tmp_path)
    apply(fleet, "2", **entry)
    fleet.advance(20, step=5)
    before = alive(fleet)
    late = restore_server(fleet, tmp_path, without="a" if is_applied_early else "", resume=False)
    fleet.advance(60, step=20)
    assert is_applied_early or (DOWNGRADE, True) in [(each.message, each.downgrade) for each in audit(fleet)]
    apply(fleet, "2", update={"canary": 1, "minReadySeconds": 600}, **entry)
    for agent in late:
        fleet._connect(agent)
        fleet.advance(3)
    assert_kept(fleet, before)
    assert fleet.is_running()


@variants("version", "1", "3")
def test_resuming_replaces_a_spec_that_was_not_applied_again(fleet, tmp_path, version):
    """Version 3 gets the bundle generation that version 2 had."""
    apply(fleet)
    back_up(tmp_path)
    apply(fleet, "2")
    restore_server(fleet, tmp_path, resume=False)
    apply(fleet, version)
    resume_server(fleet)
    fleet.advance(20, step=2)
    assert versions(fleet) == [version]


@pytest.mark.parametrize("version", ["1", "3"])
def test_members_with_an_unknown_spec_are_replaced_one_at_a_time(fleet, tmp_path, version):
    apply(fleet, count=3)
    back_up(tmp_path)
    apply(fleet, "2", count=3)
    fleet.advance(20, step=5)
    restore_server(fleet, tmp_path, resume=False)
    apply(fleet, version, count=3)
    fleet.becomes_ready = False
    resume_server(fleet)
    fleet.advance(40, step=2)
    assert versions(fleet) == sorted([version, "2", "2"])
    fleet.becomes_ready = True
    agent = fleet.agents["a"]
    agent.report(agent.starts[-1].instance, state="ready", ready_at=fleet.clock.time)
    fleet.advance(40, step=2)
    assert [start.spec.env["V"] for start in agent.starts[6:]] == [version] * 3
    assert fleet.is_running()


def test_a_protected_service_is_not_downgraded(fleet, tmp_path):
    apply(fleet)
    back_up(tmp_path)
    apply(fleet, "2")
    restore_server(fleet, tmp_path, resume=False)
    protect(fleet, JOB)
    resume_server(fleet)
    fleet.advance(30, step=5)
    assert versions(fleet) == ["2"]
    assert waits_for(fleet, JOB) == "Protected"


def test_a_rollout_that_has_gone_on_since_the_backup_is_not_repeated(fleet, tmp_path):
    apply(fleet, count=3)
    apply(fleet, "2", count=3, update={"minReadySeconds": 60})
    assert versions(fleet) == ["1", "1", "2"]
    back_up(tmp_path)
    fleet.advance(90, step=10)
    before = alive(fleet)
    restore_server(fleet, tmp_path, resume=False)
    assert_kept(fleet, before)
    assert versions(fleet) == ["2", "2", "2"]


@variants("change", "update", "restart")
def test_a_change_that_was_waiting_still_waits(fleet, tmp_path, change):
    apply(fleet)
    protect(fleet, JOB)
    back_up(tmp_path)
    crash(fleet)
    before = alive(fleet)
    (agent,) = restore_server(fleet, tmp_path, without="a", resume=False)
    if change == "update":
        apply(fleet, "2")
    else:
        fleet.apply("bundle/b", {"restartedAt": rfc3339(fleet.clock.time)})
    fleet._connect(agent)
    assert_kept(fleet, before)
    assert waits_for(fleet, JOB) == "Protected"


def test_a_later_cron_run_is_adopted_and_not_repeated(fleet, tmp_path):
    apply(fleet, schedule={"cron": "0 * * * *"})
    back_up(tmp_path)
    fleet.advance(3601 - fleet.clock.time % 3600, step=3601)
    before = alive(fleet)
    restore_server(fleet, tmp_path, resume=False)
    assert_kept(fleet, before)
    fleet.exit(JOB, 0)
    fleet.advance(3600, step=600)
    assert [run.outcome for run in fleet.get(JOB).status.schedule.runs] == ["succeeded"]
    assert len(fleet.agents["a"].starts) == 2


def test_jobs_keep_the_gpus_that_they_have_swapped(fleet, tmp_path):
    fleet.join("b", devices=(Device("gpu0", "gpu"), Device("gpu1", "gpu")))
    apply(fleet, count=2, requirements={"requiredCapacity": 0.25, "requiredGpuCapacity": 1})
    back_up(tmp_path)
    names = [str(job.ref) for job in sorted(fleet.list("job"), key=lambda job: job.status.devices, reverse=True)]
    for change in ({"active": False, "restartedAt": rfc3339(fleet.clock.time)}, {"active": True}):
        for name in names:
            fleet.apply(name, change)
    before = alive(fleet)
    restore_server(fleet, tmp_path, resume=False)
    fleet.advance(5)
    assert_kept(fleet, before)
    assert [fleet.get(name).status.devices for name in names] == [("gpu0",), ("gpu1",)]


def test_a_client_is_adopted_with_the_new_address_of_its_database(fleet, tmp_path):
    fleet.apply("bundle/db", a_bundle(a_job_entry("j", requirements={"requiredHostPorts": ["5432/tcp"]})))
    apply(fleet, node="a", env={"DB": "${job.db/j.address}"})
    fleet.join("b")
    back_up(tmp_path)
    crash(fleet, "job/db/primary/j")
    assert fleet.agents["a"].starts[-1].spec.env == {"DB": "b"}
    before = alive(fleet)
    restore_server(fleet, tmp_path, resume=False)
    fleet.advance(5)
    assert_kept(fleet, before)


def test_colocated_jobs_that_have_moved_are_adopted(fleet, tmp_path):
    entries = [a_job_entry(name, image="app:1", requirements={"requiredCapacity": 0.25}) for name in "jk"]
    fleet.apply("bundle/b", a_bundle(*entries, network="private"))
    fleet.join("b")
    back_up(tmp_path)
    fleet.write(lambda tx: drains.request(tx, "a", {}))
    fleet.advance(20)
    before = alive(fleet)
    restore_server(fleet, tmp_path, resume=False)
    fleet.advance(5)
    assert_kept(fleet, before)


def test_an_adopted_instance_gets_its_files_again(fleet, tmp_path):
    apply(fleet, files={"app.conf": "one"}, reloadSignal="HUP")
    back_up(tmp_path)
    crash(fleet)
    before = alive(fleet)
    restore_server(fleet, tmp_path, resume=False)
    assert_kept(fleet, before)
    with fleet.store.read() as tx:
        assert [each.state for each in effects.list_all(tx) if each.kind == "WriteFiles"] == ["applied"]


def test_a_run_that_succeeds_before_it_is_adopted_is_announced_as_starting_again(fleet, tmp_path):
    apply(fleet, runToCompletion=True)
    back_up(tmp_path)
    apply(fleet, "2", runToCompletion=True)
    crash(fleet)
    restore_server(fleet, tmp_path, resume=False)
    fleet.agents["a"].report(*alive(fleet).values(), state="exited", code=0, cause="exited")
    fleet.advance(15, step=5)
    assert [finding.kind for finding in audit(fleet)] == ["start"]


@variants("stamp", "", "{", '{"version": 1}')
def test_an_instance_without_a_readable_stamp_is_not_adopted(fleet, tmp_path, stamp):
    apply(fleet)
    back_up(tmp_path)
    apply(fleet, "2")
    agent = fleet.agents["a"]
    agent.starts = [replace(start, stamp=stamp) for start in agent.starts]
    restore_server(fleet, tmp_path, resume=False)
    assert [(finding.kind, finding.downgrade) for finding in audit(fleet)] == [("stop", True)]
    assert fleet.get(JOB).status.survivor is None


@pytest.mark.parametrize("has_stamp", [False, True])
@variants("count", 1, 3)
def test_a_job_that_cannot_be_adopted_goes_straight_to_the_applied_spec(fleet, tmp_path, has_stamp, count):
    apply(fleet, image="app:1", count=count)
    back_up(tmp_path)
    apply(fleet, image="app:2", count=count)
    agent = fleet.agents["a"]
    if not has_stamp:
        agent.starts.clear()
    earlier = len(agent.starts)
    restore_server(fleet, tmp_path, resume=False)
    apply(fleet, image="app:3", count=count)
    resume_server(fleet)
    fleet.advance(20, step=2)
    assert [start.spec.image for start in agent.starts[earlier:]] == ["app:3"] * count


@variants("has_proxy_restarted", False, True)
def test_a_reapplied_job_never_leaves_its_route(tmp_path, clouds, has_proxy_restarted):
    entry = {"routes": [{"host": "shop.example"}], "requirements": {"requiredHostPorts": ["8101/tcp"]}}
    with traffic_fleet(tmp_path, clouds) as fleet:
        fleet.set_up(1)
        fleet.apply("edge/edge", {"nodes": ""})
        apply(fleet, **entry)
        back_up(tmp_path)
        apply(fleet, "2", **entry)
        if has_proxy_restarted:
            (proxy,) = (job for job in fleet.list("job") if job.spec.proxy)
            fleet.agents["a"].report(proxy.status.instance_id, state="exited", code=1, cause="exited")
        fleet.advance(15, step=3)
        before = alive(fleet)
        restored_at = fleet.clock.time
        restore_server(fleet, tmp_path, resume=False)
        fleet.advance(10, step=2)
        apply(fleet, "2", **entry)
        assert_kept(fleet, before)
        tables = tables_sent_since(fleet, restored_at)
        assert [table for table in tables if "8101" not in table] == []
        assert tables or not has_proxy_restarted


def test_a_route_keeps_a_backend_during_a_downgrade(tmp_path, clouds):
    requirements = {"requiredHostPorts": ["8101/tcp"], "requiredCapacity": 0.25}
    entry = {"routes": [{"host": "shop.example"}], "requirements": requirements, "count": 2}
    with traffic_fleet(tmp_path, clouds) as fleet:
        fleet.set_up(2)
        fleet.apply("edge/edge", {"nodes": ""})
        apply(fleet, **entry)
        back_up(tmp_path)
        apply(fleet, "2", **entry)
        fleet.advance(30, step=3)
        restored_at = fleet.clock.time
        restore_server(fleet, tmp_path, resume=False)
        fleet.advance(10, step=2)
        resume_server(fleet)
        fleet.advance(40, step=2)
        tables = tables_sent_since(fleet, restored_at)
        assert tables
        assert [table for table in tables if "8101" not in table] == []
        assert fleet.is_running()


def test_an_unconnected_node_counts_as_a_possible_downgrade_and_its_job_names_the_remedy(fleet, tmp_path):
    apply(fleet)
    back_up(tmp_path)
    apply(fleet, "2")
    before = alive(fleet)
    (late,) = restore_server(fleet, tmp_path, without="a", resume=False)
    (finding,) = (each for each in audit(fleet) if each.downgrade)
    assert "Wait for that node" in finding.message
    resume_server(fleet)
    fleet._connect(late)
    fleet.advance(1)
    assert fleet.condition(JOB)[1].endswith("unless you apply the manifest that it is running")
    apply(fleet, "2")
    assert_kept(fleet, before)


def test_the_audit_names_the_image_that_was_built_since_the_backup(fleet, tmp_path):
    old, new = (f"a.invalid/b/j@sha256:{digit * 64}" for digit in "12")
    apply(fleet, image=old)
    back_up(tmp_path)
    apply(fleet, image=new)
    fleet.advance(20, step=5)
    fleet.agents["a"].report(fleet.get(JOB).status.instance_id, image_digest=new.partition("@")[2])
    before = alive(fleet)
    restore_server(fleet, tmp_path, resume=False)
    fleet.advance(60, step=20)
    advice = f"It is running {new}; if `apply --build` deployed that, build it again, or set `image` to it"
    assert f"{DOWNGRADE}. {advice}" in [each.message for each in audit(fleet)]
    apply(fleet, image=new)
    assert_kept(fleet, before)
