"""Gangs and reservation holders, with the real store and controllers and fake agents."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from rmctl.agent.errors import PORT_TAKEN
from rmctl.api.agents.messages import command_to_wire
from rmctl.controllers.providers.agent_commands import Command, StartPrepared
from rmctl.controllers.workloads.expansion.bundle_jobs import expand
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.records.effect import NO_IMAGE, ApplyResult, Deferred, Rejected
from rmctl.resources.validation import Invalid
from rmctl.store.capacity import ledger
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.cloud_stage import Clouds
from tests.support.elastic_fleet import BOOT_SECONDS, FIXED, Agent, ElasticFleet, a_tier, elastic_fleet
from tests.support.gang_bundle import FOLLOWER, LEADER, a_gang

pytestmark = pytest.mark.slow


@pytest.fixture
def fleet(tmp_path: Path, clouds: Clouds) -> Iterator[ElasticFleet]:
    with elastic_fleet(tmp_path, clouds) as instance:
        instance.apply("pool/local", a_pool())
        for name in ("n1", "n2", "n3"):
            instance.join(name)
        yield instance


def nodes_held(fleet: ElasticFleet, bundle: str = "g") -> list[str]:
    with fleet.store.read() as tx:
        claims = ledger.list_allocations(tx)
    return sorted(claim.node for claim in claims if claim.owner.name.startswith(f"{bundle}."))


def states(fleet: ElasticFleet) -> list[tuple[str, int, str | None]]:
    return [(job.status.phase, job.status.attempt, job.status.node) for job in map(fleet.get, (LEADER, FOLLOWER))]


def running(fleet: ElasticFleet, **fields: Any) -> list[str]:
    """Start the gang, and return its nodes by rank."""
    fleet.apply("bundle/g", a_gang(**fields))
    assert fleet.is_running()
    return [node or "" for _, _, node in states(fleet)]


def test_a_gang_with_more_members_than_nodes_says_that_each_needs_its_own(fleet: ElasticFleet) -> None:
    fleet.apply("bundle/g", a_gang(count=4, separateFrom=["train"]))
    assert fleet.condition(LEADER)[1].endswith("its gang of 4 needs 4 separate nodes, and pool local has only 3")


@pytest.mark.parametrize(("count", "never"), [(3, False), (4, True)])
def test_a_gang_says_whether_waiting_for_other_jobs_can_help(fleet: ElasticFleet, count: int, never: bool) -> None:
    fleet.apply("bundle/first", a_gang())
    fleet.apply("bundle/g", a_gang(count))
    reason, message = fleet.condition(LEADER)
    assert (reason, "; it would not fit even if the pool were empty" in message) == ("NoFit", never)


def test_a_gang_that_does_not_fit_holds_nothing_and_is_one_backlog_entry(fleet: ElasticFleet) -> None:
    fleet.apply("bundle/first", a_gang())
    fleet.apply("bundle/g", a_gang())
    assert (nodes_held(fleet), [job.name for job in fleet.manager.fleet.backlog("local")]) == ([], ["g.primary.train"])
    assert "its gang of 2 does not fit: 1 of 2 members fit" in fleet.condition(LEADER)[1]
    assert fleet.why(FOLLOWER).steps == (f"rmctl why {LEADER}",)
    fleet.delete("bundle/first")
    assert fleet.is_running()


def test_each_member_gets_its_rank_and_the_leaders_endpoint(fleet: ElasticFleet) -> None:
    first, second = running(fleet)
    env = command_to_wire(fleet.agents[second].starts[0]).start.env
    assert dict(env) == {
        **dict.fromkeys(("RM_RANK", "PET_NODE_RANK", "NODE_RANK"), "1"),
        **dict.fromkeys(("RM_GANG_SIZE", "PET_NNODES"), "2"),
        **dict.fromkeys(
            ("RM_LEADER_ADDRESS", "PET_MASTER_ADDR", "MASTER_ADDR"), fleet.get(f"node/{first}").status.address
        ),
        **dict.fromkeys(("RM_LEADER_PORT", "PET_MASTER_PORT", "MASTER_PORT"), "29500"),
    }


def test_members_agree_on_a_master_port_unless_their_env_sets_one(fleet: ElasticFleet) -> None:
    start = fleet.agents[running(fleet)[1]].starts[0]
    assert command_to_wire(replace(start, leader_port=8000)).start.env["MASTER_PORT"] == "8000"
    assert command_to_wire(replace(start, leader_port=None)).start.env["MASTER_PORT"] == "29500"
    own = start.spec.model_copy(update={"env": {"MASTER_PORT": "7000"}})
    assert command_to_wire(replace(start, spec=own)).start.env["MASTER_PORT"] == "7000"


def test_no_member_starts_until_all_are_prepared(fleet: ElasticFleet) -> None:
    fleet.refusal = lambda _agent, start: Deferred("pulling", 1.0) if start.spec.rank == 1 else None
    fleet.apply("bundle/g", a_gang())
    assert fleet.condition(LEADER)[1].endswith("is waiting for g/primary/train-2 to be prepared")
    fleet.refusal = lambda _agent, _start: None
    fleet.wait(fleet.is_running, 5)


def test_a_gang_avoids_a_node_that_rejects_a_member(fleet: ElasticFleet) -> None:
    fleet.refusal = lambda agent, _start: Rejected("no such image", NO_IMAGE) if agent.name == "n1" else None
    fleet.apply("bundle/g", a_gang())
    fleet.wait(fleet.is_running, 30)
    assert (nodes_held(fleet), fleet.get(LEADER).status.restarts.failed) == (["n2", "n3"], 0)


@pytest.mark.parametrize("reports_exit_first", [False, True])
def test_a_gang_avoids_a_node_that_cannot_launch_a_prepared_member(
    fleet: ElasticFleet, monkeypatch: pytest.MonkeyPatch, reports_exit_first: bool
) -> None:
    execute = Agent.execute

    def reject_on_n1(agent: Agent, command: Command) -> ApplyResult:
        if agent.name != "n1" or not isinstance(command, StartPrepared):
            return execute(agent, command)
        if reports_exit_first:
            agent.report(command.instance, state="exited", cause="exited", reason="port 29500/tcp is in use")
        return Rejected("port 29500/tcp is in use", PORT_TAKEN)

    monkeypatch.setattr(Agent, "execute", reject_on_n1)
    fleet.apply("bundle/g", a_gang())
    fleet.wait(fleet.is_running, 6)
    assert (nodes_held(fleet), [job.status.restarts.failed for job in fleet.list("job")]) == (["n2", "n3"], [0, 0])


def test_a_gang_whose_image_no_node_can_pull_stalls_until_it_is_restarted(fleet: ElasticFleet) -> None:
    fleet.refusal = lambda _agent, _start: Rejected("no such image", NO_IMAGE)
    fleet.apply("bundle/g", a_gang())
    fleet.wait(lambda: fleet.condition("bundle/g", "Stalled"), 30)
    assert (fleet.condition(LEADER, "Stalled")[0], nodes_held(fleet)) == ("NoImage", [])
    fleet.refusal = lambda _agent, _start: None
    fleet.advance(1)
    fleet.apply(LEADER, {"restartedAt": rfc3339(fleet.clock.time)})
    fleet.wait(fleet.is_running, 10)


def test_a_drain_lets_a_gang_finish_and_a_forced_drain_moves_it_as_a_whole(fleet: ElasticFleet) -> None:
    first, second = running(fleet)
    fleet.apply(f"drain/{second}", {"node": second, "force": True, "timeoutMs": 20_000, "whenEmpty": "keep"})
    fleet.advance(19)
    assert states(fleet) == [("running", 1, first), ("running", 1, second)]
    fleet.advance(2)
    (third,) = {"n1", "n2", "n3"} - {first, second}
    assert states(fleet) == [("running", 2, first), ("running", 2, third)]


def test_a_queued_gang_collects_nodes_that_smaller_jobs_would_take(fleet: ElasticFleet) -> None:
    whole_node = a_bundle(a_job_entry(requirements={"requiredCapacity": 2}))
    fleet.apply("pool/local", {"queue": {"backfill": True}})
    for name, bundle in (("x", whole_node), ("y", whole_node), ("g", a_gang(3)), ("later", whole_node)):
        fleet.apply(f"bundle/{name}", bundle)
        fleet.advance(1)
    fleet.delete("bundle/x")
    assert (fleet.condition(LEADER)[0], nodes_held(fleet), nodes_held(fleet, "later")) == ("Queued", [], [])
    fleet.delete("bundle/y")
    assert nodes_held(fleet) == ["n1", "n2", "n3"]


def test_the_nomination_of_a_gang_with_a_start_time_does_not_change_as_time_passes(fleet: ElasticFleet) -> None:
    """Every change to a nomination starts a round of offers, which would reconcile its owner again."""
    fleet.apply("pool/local", {"queue": {"backfill": True}, "tiers": [FIXED | {"placementLeadMs": 300_000}]})
    fleet.apply("bundle/first", a_gang())
    start = rfc3339(fleet.clock.time + 200)
    fleet.apply("bundle/g", a_gang(timeLimitSeconds=50, stopGraceSeconds=0, startDateTime=start))
    before = fleet.get(LEADER).status.queue.nomination
    fleet.advance(31, step=31)
    assert (fleet.get(LEADER).status.queue.nomination, before.seconds) == (before, 50)


def test_a_failure_restarts_every_member_in_place_and_counts_once(fleet: ElasticFleet) -> None:
    first, second = running(fleet)
    fleet.apply("bundle/other", a_gang())
    fleet.exit(FOLLOWER, 1)
    assert (states(fleet), nodes_held(fleet, "other")) == ([("pending", 2, first), ("backoff", 2, second)], [])
    fleet.advance(5)
    assert states(fleet) == [("running", 2, first), ("running", 2, second)]
    assert [fleet.get(job).status.restarts.last_hour for job in (LEADER, FOLLOWER)] == [0, 1]


def test_a_completed_member_stops_no_other_but_restarts_with_its_gang(fleet: ElasticFleet) -> None:
    running(fleet)
    fleet.exit(LEADER, 0)
    assert [phase for phase, _, _ in states(fleet)] == ["completed", "running"]
    fleet.exit(FOLLOWER, 1)
    fleet.advance(5)
    assert [state[:2] for state in states(fleet)] == [("running", 2)] * 2


def test_the_members_share_one_restart_limit_and_fail_together(fleet: ElasticFleet) -> None:
    running(fleet, requirements={"maxRestartsPerHour": 1})
    fleet.exit(LEADER, 1)
    fleet.advance(5)
    fleet.exit(FOLLOWER, 1)
    verdicts = [fleet.get(job).status.verdict.reason for job in (LEADER, FOLLOWER)]
    assert (verdicts, nodes_held(fleet)) == (["GangFailed", "RestartCeiling"], [])
    fleet.apply(LEADER, {"restartedAt": rfc3339(fleet.clock.time)})
    assert fleet.is_running()


def test_a_gang_that_loses_a_node_gives_up_the_rest_and_keeps_its_age(fleet: ElasticFleet) -> None:
    queued_at = fleet.clock.time
    _, second = running(fleet, onDisconnect="replace")
    fleet.apply("bundle/other", a_bundle(a_job_entry(requirements={"requiredCapacity": 2})))
    fleet.disconnect(second)
    fleet.wait(lambda: fleet.condition(LEADER)[0] == "NoFit", 120)
    assert (nodes_held(fleet), fleet.get(LEADER).status.waiting_since) == ([], queued_at)


def test_an_update_waits_for_the_last_running_member(fleet: ElasticFleet) -> None:
    running(fleet)
    fleet.exit(LEADER, 0)
    fleet.apply("bundle/g", a_gang(env={"VERSION": "2"}))
    assert [state[:2] for state in states(fleet)] == [("completed", 1), ("running", 1)]
    fleet.exit(FOLLOWER, 0)
    assert fleet.is_running()


def test_stopping_one_member_stops_the_gang_until_it_is_started(fleet: ElasticFleet) -> None:
    running(fleet)
    fleet.apply(FOLLOWER, {"active": False, "restartedAt": rfc3339(fleet.clock.time)})
    assert (fleet.condition(LEADER)[1], nodes_held(fleet)) == (
        "is waiting for its gang: g/primary/train-2 is stopped; run `rmctl start g/primary/train-2`",
        [],
    )
    fleet.apply(FOLLOWER, {"active": True})
    assert fleet.is_running()


def test_a_gang_that_grows_while_it_is_being_prepared_starts_without_the_new_member(fleet: ElasticFleet) -> None:
    fleet.refusal = lambda _agent, start: Deferred("pulling", 1.0) if start.spec.rank == 1 else None
    fleet.apply("bundle/g", a_gang())
    fleet.apply("bundle/g", a_gang(3))
    fleet.refusal = lambda _agent, _start: None
    fleet.wait(lambda: [state[0] for state in states(fleet)] == ["running", "running"], 5)
    fleet.exit(LEADER, 0)
    fleet.exit(FOLLOWER, 0)
    assert (fleet.is_running(), fleet.get(LEADER).status.gang.size) == (True, 3)


def test_lowering_the_count_restarts_the_remaining_members(fleet: ElasticFleet) -> None:
    running(fleet, count=3)
    fleet.apply("bundle/g", a_gang(2))
    sizes = {fleet.get(job).status.gang.size for job in (LEADER, FOLLOWER)}
    assert (fleet.is_running(), sizes, len(nodes_held(fleet))) == (True, {2}, 2)


@pytest.mark.parametrize(("before", "after"), [(2, 3), (3, 2)])
def test_a_gang_is_resized_as_a_whole_while_the_rollout_is_halted(fleet: ElasticFleet, before: int, after: int) -> None:
    fleet.join("n4")
    fleet.join("n5")
    for version, count in (("1", before), ("2", before), ("2", after)):
        web = a_job_entry("web", count=2, env={"VERSION": version})
        fleet.apply("bundle/g", a_bundle(web, *a_gang(count)["jobs"], update={"minReadySeconds": 600}))
        if (version, count) == ("2", before):
            fleet.exit("job/g/primary/web", 1)
    if after > before:
        fleet.exit(LEADER, 0)
        fleet.exit(FOLLOWER, 0)
    members = [(job.status.phase, job.status.gang.size) for job in fleet.list("job") if job.spec.entry == "train"]
    assert (fleet.get("bundle/g").status.rollout.phase, members) == ("stopped", [("running", after)] * after)


@pytest.mark.parametrize("waits_for", ["its start time", "another member", "a dependency"])
def test_a_drain_creates_no_migration_for_a_member_that_is_waiting(fleet: ElasticFleet, waits_for: str) -> None:
    if waits_for == "its start time":
        fleet.apply("pool/local", {"tiers": [FIXED | {"placementLeadMs": 300_000}]})
        fleet.apply("bundle/g", a_gang(startDateTime=rfc3339(fleet.clock.time + 200)))
    elif waits_for == "another member":
        running(fleet)
        fleet.exit(FOLLOWER, 1)
    else:
        user = a_job_entry("user", env={"A": "${job.train.address}"}, requirements={"requiredCapacity": 9})
        fleet.apply("bundle/g", a_bundle(user, *a_gang(after={"other/job": "ready"})["jobs"]))
    node = fleet.get(LEADER).status.node
    fleet.apply(f"drain/{node}", {"node": node, "whenEmpty": "keep"})
    fleet.advance(6)
    assert (fleet.get(f"drain/{node}").status.phase, fleet.list("migration")) == ("done", ())
    assert nodes_held(fleet) == sorted({"n1", "n2", "n3"} - {node})


def test_a_plan_shows_no_member_as_placed_unless_all_fit(fleet: ElasticFleet) -> None:
    fleet.apply("bundle/g", a_gang(4))
    assert [member.outcome for member in fleet.plan(g=None)] == ["unschedulable"] * 4


@pytest.mark.parametrize(("max_nodes", "launched"), [(1, 0), (2, 2)])
def test_a_gang_launches_all_its_instances_or_none(
    tmp_path: Path, clouds: Clouds, max_nodes: int, launched: int
) -> None:
    with elastic_fleet(tmp_path, clouds) as fleet:
        fleet.apply("pool/local", {"tiers": [a_tier(maxNodes=max_nodes)]})
        fleet.apply("bundle/g", a_gang())
        fleet.advance(BOOT_SECONDS + 2)
        assert (len(fleet.list("node")), fleet.is_running()) == (launched, bool(launched))


def test_a_container_uses_the_hosts_network_by_default() -> None:
    jobs = expand("g", BundleSpec.model_validate(a_gang(image="torch:2")), {})
    assert [job.spec.container.network for job in jobs] == ["host", "host"]


@pytest.mark.parametrize(
    ("bundle", "error"),
    [
        (a_gang(schedule={"cron": "* * * * *"}), "gang: cannot be combined with schedule"),
        (a_gang(restartOn="always"), "gang: cannot be combined with restartOn: always"),
        (a_gang() | {"resiliencePolicy": {}}, "gang: cannot be combined with a backup replica (resiliencePolicy)"),
        (a_gang(requirements={"requiredHostPorts": []}, tasks=5), "tasks: cannot be combined with gang"),
    ],
)
def test_settings_that_would_split_a_gang_are_rejected(bundle: dict[str, Any], error: str) -> None:
    with pytest.raises(Invalid) as raised:
        expand("g", BundleSpec.model_validate(bundle), {})
    assert list(map(str, raised.value.errors)) == [f"spec.jobs[0].{error}"]


def reserve_busy_fleet(fleet: ElasticFleet) -> None:
    """Fill the fleet, and then request two nodes for bundle `g`."""
    for name in ("x", "y", "z"):
        fleet.apply(f"bundle/{name}", a_bundle(a_job_entry(requirements={"requiredCapacity": 2})))
    fleet.apply("reservation/g", {"pool": "local", "amounts": {"vcpuMilli": 2000}, "gang": {"size": 2}, "holder": "g"})


def test_a_pending_reservation_takes_its_holders_priority(fleet: ElasticFleet) -> None:
    reserve_busy_fleet(fleet)
    fleet.apply("bundle/g", a_gang() | {"priority": 7})
    fleet.delete("bundle/x")
    assert fleet.get("reservation/g").status.priority == 7
    assert nodes_held(fleet) == []
    fleet.delete("bundle/y")
    assert [fleet.get(job).status.reservation.name for job in (LEADER, FOLLOWER)] == ["g", "g"]


def test_a_job_does_not_wait_for_its_pending_reservation(fleet: ElasticFleet) -> None:
    reserve_busy_fleet(fleet)
    fleet.apply("bundle/g", a_bundle(a_job_entry()))
    fleet.delete("bundle/x")
    assert fleet.is_running()


def test_a_cron_run_does_not_wait_for_its_reservation(fleet: ElasticFleet) -> None:
    fleet.apply("reservation/g", {"pool": "local", "amounts": {"vcpuMilli": 99_000}, "holder": "g"})
    fleet.apply("bundle/g", a_bundle(a_job_entry(schedule={"cron": "* * * * *"})))
    fleet.advance(60, step=20)
    assert fleet.is_running()


WHOLE_FLEET = {"pool": "local", "amounts": {"vcpuMilli": 2000}, "gang": {"size": 3}, "holder": "g"}


def test_a_restarting_gang_does_not_wait_for_a_reservation_that_it_is_blocking(fleet: ElasticFleet) -> None:
    running(fleet)
    fleet.exit(LEADER, 0)
    fleet.apply("reservation/g", WHOLE_FLEET)
    fleet.exit(FOLLOWER, 1)
    fleet.wait(fleet.is_running, 6)


def test_an_evicted_service_does_not_wait_for_a_new_reservation(fleet: ElasticFleet) -> None:
    for name in ("g", "x", "y"):
        fleet.apply(f"bundle/{name}", a_bundle(a_job_entry("web", requirements={"requiredCapacity": 2})))
    fleet.apply("reservation/g", WHOLE_FLEET)
    (node,) = nodes_held(fleet)
    fleet.apply(f"drain/{node}", {"node": node, "force": True, "timeoutMs": 1000, "whenEmpty": "keep"})
    fleet.wait(lambda: not nodes_held(fleet), 5)
    fleet.delete("bundle/x")
    assert fleet.is_running()
