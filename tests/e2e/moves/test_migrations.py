"""Migrations between two real agents: a job is never duplicated or lost, and each phase is reported."""

from __future__ import annotations

import json
import signal
import sys
from pathlib import Path

import pytest

from rmctl.cli.errors import UNREACHABLE
from tests.support.fleet import Fleet, a_fleet
from tests.support.waiting import until

BEAT = """\
import itertools, os, signal, sys, time
def stop(*_):
    while os.path.exists(sys.argv[1] + ".held"):
        time.sleep(0.01)
    sys.exit(0)
signal.signal(signal.SIGTERM, stop)
with open(sys.argv[1], "a", buffering=1) as out:
    for beat in itertools.count():
        out.write(f"{time.monotonic():.3f} {os.getpid()}\\n")
        if beat == 60:
            open(f"{sys.argv[1]}.{os.environ['RM_INSTANCE']}", "w")
        time.sleep(0.05)
"""
BUNDLE = """\
apiVersion: rmctl/v1
kind: bundle
metadata: {name: beats}
spec:
  pool: default
  jobs:
    - jobName: main
      command: [PYTHON, DIRECTORY/beat.py, DIRECTORY/beats.txt]
      stopGraceSeconds: GRACE
      migrationStrategy: STRATEGY
      MORE
      requirements: {requiredCapacity: 1, onRuntimeFailure: avoidSpare}
"""


@pytest.fixture
def fleet():
    with a_fleet() as fleet:
        fleet.server()
        for name in ("node-a", "node-b"):
            fleet.agent(name, "--capacity", "2", "--no-gpus")
        yield fleet


def start_job(fleet: Fleet, strategy: str = "stopThenStart", more: str = "", grace: int = 5) -> Path:
    """Applies the bundle, waits until its job is ready, and returns the job's heartbeat file.

    The job delays its exit while a file with the same name and a `.held` suffix exists.
    """
    (fleet.directory / "beat.py").write_text(BEAT)
    text = (
        BUNDLE.replace("PYTHON", sys.executable)
        .replace("DIRECTORY", str(fleet.directory))
        .replace("STRATEGY", strategy)
    )
    text = text.replace("MORE", more).replace("GRACE", str(grace))
    applied = fleet.rmctl("apply", "-f", "-", "--wait", stdin=text)
    assert applied.code == 0, applied.out + applied.err
    return fleet.directory / "beats.txt"


def get(fleet: Fleet, *args: str):
    result = fleet.rmctl("get", *args, "-o", "json")
    assert result.code == 0, result.err
    return json.loads(result.out)


def migrate(fleet: Fleet, name: str = "3f9c1e2a", *, killed: bool = False, **spec: object) -> None:
    """With `killed`, the server may crash before it responds, because the first phases commit with the request."""
    document = {
        "apiVersion": "rmctl/v1",
        "kind": "migration",
        "metadata": {"name": name},
        "spec": {"job": "beats/primary/main", **spec},
    }
    result = fleet.rmctl("apply", "-f", "-", stdin=json.dumps(document))
    assert result.code == 0 or (killed and result.code == UNREACHABLE), result.out + result.err


def outcome(fleet: Fleet, name: str = "3f9c1e2a"):
    """Waits for the migration to finish, and returns its status."""
    return until(lambda: get(fleet, f"migration/{name}")["status"], lambda status: status.get("outcome"))


def beats(file: Path) -> list[tuple[float, int]]:
    return [(float(at), int(pid)) for at, pid in (line.split() for line in file.read_text().splitlines())]


@pytest.mark.req("F313", "F314", "F327", "F328", "F333", "F335", "FA46")
def test_the_old_instance_exits_before_the_new_one_starts(fleet):
    file = start_job(fleet)
    before = get(fleet, "job/beats/primary/main")["status"]
    migrate(fleet)
    status = outcome(fleet)
    assert (status["outcome"], status.get("reason", "")) == ("done", "")
    names = [phase["name"] for phase in status["phases"]]
    assert names == ["pending", "placing", "preparing", "stoppingSource", "startingTarget", "done"]
    times = [phase["startedAt"] for phase in status["phases"]]
    assert times == sorted(times)
    after = get(fleet, "job/beats/primary/main")["status"]
    assert {before["node"], after["node"]} == {"node-a", "node-b"}
    assert after["instanceKey"] == "primary@3f9c1e2a"
    assert after["restarts"]["lastHour"] == 0
    assert after["restarts"]["moved"] == 1
    until(lambda: len({pid for _, pid in beats(file)}) == 2)
    pids = [pid for _, pid in beats(file)]
    assert pids == sorted(pids, key=pids.index), "the heartbeats of two instances overlap"


@pytest.mark.req("F315")
def test_with_overlap_there_is_no_gap(fleet):
    """The new instance becomes ready after 60 heartbeats (3 seconds)."""
    file = fleet.directory / "beats.txt"
    probe = f"[sh, -c, 'test -e {file}.$RM_INSTANCE']"
    start_job(fleet, "overlap", f"readiness: {{exec: {probe}, periodSeconds: 1, graceSeconds: 600}}")
    migrate(fleet)
    status = outcome(fleet)
    assert status["outcome"] == "done"
    heartbeats = beats(file)
    old, new = dict.fromkeys(pid for _, pid in heartbeats)
    first = next(at for at, pid in heartbeats if pid == new)
    last = max(at for at, pid in heartbeats if pid == old)
    overlap = [pid for at, pid in heartbeats if first <= at <= last]
    assert overlap.count(new) >= 60, "the old instance exited before the new one was ready"
    assert last == max(at for at, pid in beats(file) if pid == old), "the old instance outlived the move"


@pytest.mark.req("F322", "F329")
def test_the_old_instance_keeps_running_if_the_new_one_exits_immediately(fleet):
    start_job(fleet, "overlap")
    before = get(fleet, "job/beats/primary/main")["status"]
    (fleet.directory / "beat.py").write_text("raise SystemExit(3)")
    migrate(fleet)
    assert outcome(fleet)["outcome"] == "aborted"
    until(lambda: not get(fleet, "job/beats/primary/main")["status"].get("move"))
    after = get(fleet, "job/beats/primary/main")["status"]
    assert (after["pid"], after["node"]) == (before["pid"], before["node"])
    other = {"node-a": "node-b", "node-b": "node-a"}[before["node"]]
    until(lambda: get(fleet, f"node/{other}")["status"]["capacity"]["vcpu"]["reserved"] == 0)


@pytest.mark.req("F388", "F391", "F420", "FA55")
def test_server_stop_can_abort_migrations_that_have_not_stopped_their_source(fleet):
    """The new instance never becomes ready, so the old one is never sent a stop command."""
    ready = fleet.directory / "ready"
    ready.touch()
    start_job(fleet, "overlap", f"readiness: {{exec: [test, -e, {ready}], graceSeconds: 600}}")
    before = get(fleet, "job/beats/primary/main")["status"]
    ready.unlink()
    migrate(fleet)
    until(lambda: get(fleet, "migration/3f9c1e2a")["status"].get("phase") == "startingTarget")
    stopped = fleet.rmctl("server", "stop", "--abort-migrations")
    assert stopped.code == 0, stopped.err
    assert "1 migration aborted, 0 will continue when the server restarts" in stopped.err
    fleet.server()
    assert outcome(fleet)["reason"] == "the server is stopping"
    assert get(fleet, "job/beats/primary/main")["status"]["pid"] == before["pid"]


@pytest.mark.req("F392", "F394")
def test_a_migration_that_is_stopping_its_source_resumes_after_a_server_restart(fleet):
    file = start_job(fleet, grace=600)
    held = file.with_name("beats.txt.held")
    held.touch()
    migrate(fleet)
    until(lambda: get(fleet, "migration/3f9c1e2a")["status"].get("phase") == "stoppingSource")
    stopped = fleet.rmctl("server", "stop", "--abort-migrations")
    assert "0 migrations aborted, 1 will continue when the server restarts" in stopped.err
    assert fleet.rmctl("migrate", "beats/main").code == 4
    held.unlink()
    fleet.server()
    status = outcome(fleet)
    assert (status["outcome"], status.get("reason", "")) == ("done", "")
    assert get(fleet, "job/beats/primary/main")["status"]["node"] == status["targetNode"]
    assert len(get(fleet, "migrations", "--all")["items"]) == 1


VICTIM_IN_CI = {
    ("stopThenStart", "preparing"): "node-b",
    ("stopThenStart", "stoppingSource"): "node-a",
    ("stopThenStart", "startingTarget"): "node-b",
    ("stopThenStart", "done"): "",
    ("overlap", "startingTarget"): "",
    ("overlap", "stoppingSource"): "node-a",
    ("overlap", "done"): "node-b",
}
"""CI kills the server in every phase, with one choice of agent. The night run tries all three."""
KILLS = [
    pytest.param(strategy, phase, victim, marks=() if victim == in_ci else pytest.mark.night)
    for (strategy, phase), in_ci in VICTIM_IN_CI.items()
    for victim in ("", "node-a", "node-b")
]


@pytest.mark.parametrize(("strategy", "phase", "victim"), KILLS)
def test_after_a_kill_in_any_phase_exactly_one_instance_runs(strategy, phase, victim):
    """The server crashes in the given phase, optionally together with one node's agent."""
    with a_fleet() as fleet:
        fleet.environment["RM_SERVER_KILLAT"] = f"move-{phase}"
        doomed = fleet.server()
        agents = {name: fleet.agent(name, "--capacity", "2", "--no-gpus") for name in ("node-a", "node-b")}
        file = start_job(fleet, strategy)
        migrate(fleet, killed=True)
        assert doomed.popen.wait() == -signal.SIGKILL
        del fleet.environment["RM_SERVER_KILLAT"]
        if victim:
            agents[victim].popen.kill()
            agents[victim].popen.wait()
        fleet.server()
        if victim:
            fleet.restart_agent(victim)
        assert outcome(fleet)["outcome"] in ("done", "aborted", "lost")
        waited = fleet.rmctl("wait", "bundle/beats", "--timeout", "120s")
        assert waited.code == 0, waited.err
        until(lambda: not get(fleet, "job/beats/primary/main")["status"].get("move"))
        heartbeats = beats(file)
        last = heartbeats[-1][1]
        latest = until(lambda: beats(file), lambda latest: latest[-1][0] >= heartbeats[-1][0] + 1)
        assert {pid for at, pid in latest if at > heartbeats[-1][0] + 0.2} == {last}
        if strategy == "stopThenStart":
            pids = [pid for _, pid in latest]
            assert pids == sorted(pids, key=pids.index), "the heartbeats of two instances overlap"
        assert get(fleet, "job/beats/primary/main")["status"]["restarts"]["lastHour"] == 0
