"""A protected job gives up its turn in a rollout, and a job that has halted one keeps it."""

from __future__ import annotations

import pytest

from rmctl.resources.instants import rfc3339
from rmctl.store import resources
from tests.fixtures.traffic_fleets import three_node_traffic_fleet  # noqa: F401
from tests.support.api_user import ApiUser
from tests.support.builders import a_bundle, a_job_entry
from tests.support.disruptions import has_stop, pause, protect, silence, variants

pytestmark = pytest.mark.slow
BUNDLE, FIRST, SECOND, BACKUP = "bundle/b", "job/b/primary/web", "job/b/primary/web-2", "job/b/backup/web"
REPLICAS = {"resiliencePolicy": {"sameNode": "forbid"}}


def release(fleet, version, count=2, **spec):
    """The port keeps the jobs on different nodes."""
    entry = a_job_entry(count=count, env={"V": version}, requirements={"requiredHostPorts": ["80/tcp"]})
    fleet.apply(BUNDLE, a_bundle(entry, **spec))
    fleet.advance(2, step=1)


def running(fleet, *names):
    """Return the version that each job's agent is running."""
    starts = {start.instance: start for agent in fleet.agents.values() for start in agent.starts}
    return [starts[fleet.get(name).status.instance_id].spec.env["V"] for name in names]


def narrow_protection(fleet, job):
    protect(fleet, job)
    protect(fleet, BUNDLE, None)
    fleet.advance(2, step=1)


@variants(
    ("protected", "peer", "spec"),
    (FIRST, SECOND, {}),
    (BACKUP, FIRST, {"count": 1, **REPLICAS}),
    (BACKUP, FIRST, {"count": 1, **REPLICAS, "failover": {"afterSeconds": 60}}),
)
def test_a_job_that_stays_protected_lets_its_peer_go_first(fleet, protected, peer, spec):
    release(fleet, "1", **spec)
    protect(fleet, BUNDLE)
    release(fleet, "2", **spec)
    narrow_protection(fleet, protected)
    assert running(fleet, protected, peer) == ["1", "2"]
    assert fleet.condition(BUNDLE)[0] == "Protected"
    protect(fleet, protected, None)
    fleet.advance(5, step=1)
    assert running(fleet, protected, peer) == ["2", "2"]


def test_a_protected_backup_does_not_hold_up_its_primary(fleet):
    release(fleet, "1", 1, **REPLICAS)
    protect(fleet, BACKUP)
    release(fleet, "2", 1, **REPLICAS)
    assert running(fleet, BACKUP, FIRST) == ["1", "2"]


def test_the_backup_goes_first_when_the_protection_of_the_bundle_ends(fleet):
    release(fleet, "1", 1, **REPLICAS)
    protect(fleet, BUNDLE, 5)
    fleet.becomes_ready = False
    release(fleet, "2", 1, update={"maxUnavailable": 2})
    fleet.advance(5, step=5)
    assert running(fleet, BACKUP, FIRST) == ["2", "1"]


def test_a_job_that_gave_up_its_turn_is_no_second_canary(fleet):
    release(fleet, "1", update={"canary": 1})
    protect(fleet, BUNDLE)
    release(fleet, "2")
    narrow_protection(fleet, FIRST)
    protect(fleet, FIRST, None)
    fleet.advance(5, step=1)
    assert running(fleet, FIRST, SECOND) == ["1", "2"]
    assert fleet.get(BUNDLE).status.rollout.is_paused
    ApiUser(fleet).promote(BUNDLE)
    assert running(fleet, FIRST, SECOND) == ["2", "2"]


def test_a_protected_job_of_a_node_service_gives_up_its_turn_too(fleet):
    def apply(version):
        job = {"command": ["run"], "env": {"V": version}, "requirements": {"requiredCapacity": 0.1}}
        fleet.apply("node-service/s", {"pool": "local", "job": job})
        fleet.advance(2, step=1)

    def set_protection(job, annotations):
        fleet.write(lambda tx: resources.replace(tx, resources.get(tx, job.ref), annotations=annotations))
        fleet.advance(2, step=1)

    apply("1")
    jobs = fleet.list("job")
    for job in jobs:
        set_protection(job, {"rmctl/protected-until": rfc3339(int(fleet.clock.time) + 600)})
    apply("2")
    set_protection(jobs[2], {})
    assert [has_stop(fleet, job) for job in jobs] == [False, False, True]
    set_protection(jobs[0], {})
    fleet.advance(5, step=1)
    assert [has_stop(fleet, job) for job in jobs] == [True, False, True]


def halt(fleet, **spec):
    release(fleet, "good", **spec)
    fleet.becomes_ready = False
    release(fleet, "bad", **spec)
    fleet.exit(FIRST, 1)
    fleet.advance(10, step=5)
    assert fleet.get(BUNDLE).status.rollout.halt.reason == "Failed"


def restart(fleet, **spec):
    fleet.apply(BUNDLE, {"restartedAt": rfc3339(int(fleet.clock.time)), **spec})
    fleet.advance(2, step=1)


@variants("obstacle", "silent", "paused", "stopped", "the peer is down", "a larger batch")
def test_a_restart_does_not_give_a_failed_version_to_a_peer(fleet, obstacle):
    halt(fleet)
    match obstacle:
        case "silent":
            silence(fleet, fleet.get(FIRST).status.node)
        case "paused":
            pause(fleet, FIRST)
        case "stopped":
            fleet.apply(FIRST, {"active": False, "restartedAt": rfc3339(int(fleet.clock.time) - 1)})
        case "the peer is down":
            fleet.exit(SECOND, 1)
    for _ in range(2):
        restart(fleet, update={"maxUnavailable": 2 if obstacle == "a larger batch" else 1})
        assert fleet.get(SECOND).spec.env["V"] == "good"
        assert not fleet.get(BUNDLE).status.rollout.is_paused
    fleet.advance(60, step=10)
    assert fleet.get(SECOND).spec.env["V"] == "good"


@pytest.mark.parametrize(("crashes_again", "expected"), [(True, "good"), (False, "bad")])
def test_a_restart_resumes_the_rollout_once_the_job_has_outlived_its_crash(fleet, crashes_again, expected):
    halt(fleet)
    fleet.becomes_ready = True
    restart(fleet)
    assert "waiting until b/primary/web has been ready for 6s" in fleet.condition(BUNDLE)[1]
    if crashes_again:
        fleet.exit(FIRST, 1)
    fleet.advance(10, step=5)
    assert running(fleet, SECOND) == [expected]


def test_a_fix_does_not_wait_for_the_silent_job_that_failed(fleet):
    halt(fleet, count=3)
    silence(fleet, fleet.get(FIRST).status.node)
    fleet.becomes_ready = True
    release(fleet, "fixed", 3)
    assert running(fleet, SECOND) == ["fixed"]
