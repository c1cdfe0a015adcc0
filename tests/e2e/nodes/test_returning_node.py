"""Real agents that are declared lost, and then return with their jobs."""

from __future__ import annotations

import json
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.builders import a_bundle, a_job_entry
from tests.support.fleet import a_fleet
from tests.support.handover_counter import frozen
from tests.support.http_serving import a_document
from tests.support.waiting import until

pytestmark = pytest.mark.night
TIMEOUTS = {"silentSeconds": 6, "lostSeconds": 8, "giveUpSeconds": 900}
SMALL = {"requiredCapacity": 0.1}


@pytest.fixture
def fleet(tmp_path):
    with a_fleet() as instance:
        instance.cwd = tmp_path
        instance.environment["PATH"] = f"{Path(sys.executable).parent}:{instance.environment['PATH']}"
        (instance.directory / "server.toml").write_text("[cadence]\nheartbeatSeconds = 1\n")
        instance.server("--config", str(instance.directory / "server.toml"))
        yield instance


def run(fleet, *arguments, stdin=""):
    result = fleet.rmctl(*arguments, stdin=stdin)
    assert result.code == 0, result.err
    return result.out.strip()


def set_timeouts(fleet, **timeouts):
    tiers = [{"name": "local", "kind": "local-servers", "scaleOut": "fixed"}]
    pool = a_document("pool", "default", {"tiers": tiers, "disconnect": TIMEOUTS | timeouts})
    run(fleet, "apply", "-f", "-", stdin=json.dumps(pool))


def apply(fleet, name, *flags, **entry):
    bundle = a_bundle(a_job_entry("j", **{"requirements": SMALL, **entry}), pool="default")
    run(fleet, "apply", "-f", "-", *flags, stdin=json.dumps(a_document("bundle", name, bundle)))


def statuses(fleet, kind="jobs"):
    items = json.loads(run(fleet, "get", kind, "-o", "json"))["items"]
    return {item["metadata"]["name"].removesuffix(".primary.j"): item["status"] for item in items}


def await_phase(fleet, node, phase):
    until(lambda: statuses(fleet, "nodes")[node]["phase"], phase.__eq__)


def lose(fleet, node):
    fleet.agents[node].popen.terminate()
    fleet.agents[node].popen.wait()
    await_phase(fleet, node, "lost")


def log(fleet):
    path = fleet.cwd / "log"
    return path.read_text().splitlines() if path.exists() else []


def wait_for_file(fleet, name):
    return f"until [ -e {fleet.cwd}/{name} ]; do sleep 1; done"


def work(fleet, name, gate):
    """Return a script that logs its start and its end, and runs until the file `gate` exists."""
    return f"echo start {name} >>{fleet.cwd}/log; {wait_for_file(fleet, gate)}; echo end {name} >>{fleet.cwd}/log"


def test_waiting_updates_keep_waiting(fleet):
    overlap = {"migrationStrategy": "overlap", "readiness": {"exec": ["true"]}}
    cases = {
        "protected": ({"node": "a"}, {"env": {"V": "2"}}, "Protected"),
        "pinned": ({"node": "a"}, {"command": ["no-such-program"]}, "NoProgram"),
        "program": ({}, {"command": ["no-such-program"]}, "NoProgram"),
        "large": ({}, {"requirements": {"requiredCapacity": 64}}, "NoFit"),
        "overlap": (overlap, {"command": ["false"], "readiness": {"exec": ["false"]}}, "ReplacementFailed"),
        "hold": ({"onDisconnect": "hold"}, {"env": {"V": "2"}}, "Protected"),
        "idle": ({"node": "a"}, {}, None),
    }

    def states():
        return {
            name: (status["phase"], status.get("pid"), status.get("deferred", {}).get("reason"))
            for name, status in statuses(fleet).items()
        }

    set_timeouts(fleet)
    agent = fleet.agent("a", "--capacity", "4")
    for name, (entry, _, _) in cases.items():
        apply(fleet, name, "--wait", **entry)
    expected = {name: ("running", pid, cases[name][2]) for name, (_, pid, _) in states().items()}
    fleet.agent("b", "--capacity", "4")
    for name, (entry, change, reason) in cases.items():
        if reason == "Protected":
            run(fleet, "protect", f"bundle/{name}", "--for", "1h")
        apply(fleet, name, **entry | change)
    until(states, expected.__eq__)
    run(fleet, "cordon", "b")  # so that no replacement can start
    with frozen(agent.popen.pid):
        until(states, lambda now: now["idle"][0] == "pending")
    until(states, expected.__eq__)


def submit_every_kind(fleet, gate):
    """Start finite work of each kind on node a, and return a name for each process."""
    slurm = {"sbatch": "-w a", "array": "-w a -a 0-0", "requeue": "-w a --requeue", "gang": "-N2"}
    for kind, flags in slurm.items():
        script = work(fleet, f"{kind}-{gate}", gate)
        job = run(fleet, "sbatch", "--parsable", "-t", "3-0", "--mem=20", *flags.split(), "--wrap", script)
        if kind == "sbatch":
            run(fleet, "sbatch", "-d", f"afterok:{job}", "--mem=20", "--wrap", "true")
    run(fleet, "run", "--detach", "--node", "a", "--", "sh", "-c", work(fleet, f"run-{gate}", gate))
    manifests = {
        "batch": {"runToCompletion": True},
        "drop": {"runToCompletion": True, "requirements": SMALL | {"onRuntimeFailure": "drop"}},
        "tasks": {"tasks": 1},
        "cron": {"schedule": {"cron": "0 3 29 2 *"}},
    }
    for kind, entry in manifests.items():
        apply(fleet, f"{kind}-{gate}", node="a", command=["sh", "-c", work(fleet, f"{kind}-{gate}", gate)], **entry)
    until(lambda: statuses(fleet).get(f"cron-{gate}", {}).get("schedule"))
    run(fleet, "restart", f"job/cron-{gate}/primary/j")
    return [f"{kind}-{gate}" for kind in (*slurm, "run", *manifests)]


def test_finite_work_is_adopted_or_keeps_its_result_while_a_service_is_replaced(fleet):
    set_timeouts(fleet)
    fleet.agent("a", "--capacity", "32")
    apply(fleet, "service", "--wait")
    fleet.agent("b", "--capacity", "32")
    early, late = submit_every_kind(fleet, "early"), submit_every_kind(fleet, "late")
    until(lambda: log(fleet), lambda lines: len(lines) == len(early + late))
    until(lambda: statuses(fleet), lambda jobs: all(job["phase"] != "starting" for job in jobs.values()))
    old_service = Path(f"/proc/{statuses(fleet)['service']['pid']}")

    lose(fleet, "a")
    until(lambda: statuses(fleet)["service"].get("node"), lambda node: node == "b")
    assert run(fleet, "squeue", "-h", "-j", "1", "-o", "%t") == "R"
    assert "which is lost; waiting until " in " ".join(fleet.rmctl("why", "bundle/job-1").out.split())
    (fleet.cwd / "early").touch()
    until(lambda: log(fleet), lambda lines: all(f"end {name}" in lines for name in early))

    fleet.restart_agent("a", "--capacity", "32")
    until(lambda: not old_service.exists())
    until(lambda: statuses(fleet)["drop-early"]["phase"], "completed".__eq__)
    (fleet.cwd / "late").touch()
    until(
        lambda: {name: job["phase"] for name, job in statuses(fleet).items() if job["phase"] != "completed"},
        {"service": "running", "cron-early": "scheduled", "cron-late": "scheduled"}.__eq__,
    )
    assert sorted(log(fleet)) == sorted(f"{event} {name}" for event in ("start", "end") for name in early + late)


def test_finite_work_runs_once_although_another_node_has_room(fleet):
    def script(name):
        return ["sh", "-c", work(fleet, name, "gate")]

    set_timeouts(fleet)
    agent = fleet.agent("a", "--capacity", "4")
    once = {
        "cron": {"schedule": {"cron": "0 3 29 2 *"}},
        "task": {"tasks": 1},
        "limited": {"timeLimitSeconds": 900},
        "step": {},
    }
    repeated = {
        "requeue": {"runToCompletion": True, "requeue": True},
        "replace": {"timeLimitSeconds": 900, "onDisconnect": "replace"},
    }
    for name, entry in (once | repeated).items():
        apply(fleet, name, command=script(name), **entry)
    apply(fleet, "follower", after={"step/j": "completed"})
    until(lambda: statuses(fleet).get("cron", {}).get("schedule"))
    run(fleet, "restart", "job/cron/primary/j")
    until(lambda: [job["phase"] for job in statuses(fleet).values()].count("running"), (6).__eq__)
    fleet.agent("b", "--capacity", "4")
    with frozen(agent.popen.pid):
        until(lambda: log(fleet), lambda lines: all(lines.count(f"start {name}") == 2 for name in repeated))
        (fleet.cwd / "gate").touch()
        until(lambda: log(fleet), lambda lines: all(f"end {name}" in lines for name in once))
    until(lambda: statuses(fleet)["follower"]["phase"], "running".__eq__)
    until(lambda: {statuses(fleet)[name]["phase"] for name in ("task", "limited", "step")}, {"completed"}.__eq__)
    runs = until(lambda: statuses(fleet)["cron"]["schedule"].get("runs"))
    assert [each["outcome"] for each in runs] == ["succeeded"]
    assert [log(fleet).count(f"start {name}") for name in once] == [1, 1, 1, 1]


def test_a_job_that_was_given_up_saves_its_checkpoint_before_the_next_one_starts(fleet):
    set_timeouts(fleet, giveUpSeconds=10)
    fleet.agent("a", "--capacity", "1")
    # The checkpoint takes longer than the four seconds that a replaced instance gets.
    script = "trap 'sleep 7; echo saved >>log; exit' TERM; echo first >>log; sleep 999 & wait"
    job = run(fleet, "sbatch", "--parsable", "--wrap", script)
    until(lambda: log(fleet) and run(fleet, "squeue", "-h", "-o", "%t") == "R")
    run(fleet, "sbatch", "--wrap", "echo second >>log")
    lose(fleet, "a")
    until(lambda: run(fleet, "sacct", "-nP", "-j", job, "-o", "State"), "NODE_FAIL".__eq__)
    fleet.restart_agent("a", "--capacity", "1")
    assert until(lambda: log(fleet), lambda lines: "second" in lines) == ["first", "saved", "second"]
    assert run(fleet, "sacct", "-nP", "-j", job, "-o", "State") == "NODE_FAIL"


def test_nodes_that_return_in_turn_after_a_mass_failure_are_never_lost(fleet):
    set_timeouts(fleet, lostSeconds=25)
    pids = {name: fleet.agent(name).popen.pid for name in "abcd"}
    with ExitStack() as last:
        last.enter_context(frozen(pids["c"]))
        last.enter_context(frozen(pids["d"]))
        with frozen(pids["a"]), frozen(pids["b"]):
            until(lambda: statuses(fleet, "nodes"), lambda nodes: all(node.get("braked") for node in nodes.values()))
        nodes = until(lambda: statuses(fleet, "nodes"), lambda nodes: not any(n.get("braked") for n in nodes.values()))
        assert (nodes["c"]["phase"], nodes["d"]["phase"]) == ("silent", "silent")
    for name in "cd":
        await_phase(fleet, name, "running")
