"""Drains with real processes: runs finish, and an entry keeps a ready job through drains, notices and rollouts."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx2

from tests.fixtures.processes import fleet_with_server  # noqa: F401
from tests.support import postgres
from tests.support.builders import a_bundle, a_job_entry
from tests.support.cloud_servers import boot, launches
from tests.support.cloud_sites import Ec2
from tests.support.elastic_pool import FLEET
from tests.support.fleet import Fleet
from tests.support.http_serving import a_document
from tests.support.servers import PROJECT, some_servers
from tests.support.waiting import until

FORCE = ("--force", "--reason", "smoke")


def add_nodes(fleet: Fleet, names: str) -> None:
    """Each letter is a node with capacity for one job."""
    for name in names:
        fleet.agent(name, "--capacity", "1")


def succeed(fleet: Fleet, *args: str, stdin: str = "") -> str:
    result = fleet.rmctl(*args, stdin=stdin)
    assert result.code == 0, result
    return result.out


def status(fleet: Fleet, name: str) -> Any:
    return json.loads(succeed(fleet, "get", name, "-o", "json"))["status"]


def a_web(directory: Path, *, bundle: Any = None, **entry: Any) -> str:
    """A web bundle that takes a moment to start. Its probe fails while a `down.JOB` file exists."""
    probe = f"test -e {directory}/up.$RM_INSTANCE -a ! -e {directory}/down.${{RM_JOB##*/}}".replace("${", "$${")
    web = a_job_entry(
        command=["sh", "-c", f"sleep 0.3; touch {directory}/up.$RM_INSTANCE; exec sleep 999"],
        readiness={"exec": ["sh", "-c", probe], "periodSeconds": 1, "failures": 1},
        **entry,
    )
    return json.dumps(a_document("bundle", "w", a_bundle(web, pool="default", **(bundle or {}))))


class History:
    """Replays every job revision since construction, so that no outage can hide between two polls."""

    def __init__(self, fleet: Fleet) -> None:
        self._socket = str(fleet.directory / "rmctl.sock")
        self._start = self._list()

    def _client(self) -> httpx2.Client:
        return httpx2.Client(transport=httpx2.HTTPTransport(uds=self._socket, verify=False), timeout=60)

    def _list(self) -> Any:
        with self._client() as client:
            return client.get(f"{PROJECT}/jobs").json()

    def fewest_ready(self) -> int:
        last = max(int(job["metadata"]["resourceVersion"]) for job in self._list()["items"])
        ready = {job["metadata"]["name"]: has_ready_instance(job) for job in self._start["items"]}
        fewest = sum(ready.values())
        options = {"watch": "true", "resourceVersion": self._start["metadata"]["resourceVersion"]}
        with self._client() as client, client.stream("GET", f"{PROJECT}/jobs", params=options) as stream:
            events = map(json.loads, filter(None, stream.iter_lines()))
            for job in (event["object"] for event in events if event["type"] == "MODIFIED"):
                ready[job["metadata"]["name"]] = has_ready_instance(job)
                fewest = min(fewest, sum(ready.values()))
                if int(job["metadata"]["resourceVersion"]) >= last:
                    return fewest
        raise AssertionError("the watch ended before the last revision")


def has_ready_instance(job: Any) -> bool:
    ready = any(
        (condition["type"], condition["status"]) == ("Ready", "True") for condition in job["status"]["conditions"]
    )
    return job["status"]["phase"] == "running" and (ready or bool(job["status"].get("kept")))


def nodes_of_jobs(fleet: Fleet) -> list[str]:
    return sorted(job["status"]["node"] for job in json.loads(succeed(fleet, "get", "jobs", "-o", "json"))["items"])


def test_a_drain_lets_a_command_finish_and_a_forced_one_never_repeats_it(fleet: Fleet, tmp_path: Path) -> None:
    add_nodes(fleet, "ab")

    def dump(name: str) -> Any:
        mark = tmp_path / name
        script = f"echo BEGIN; seq 20; echo >>{mark}; until [ -e {mark}.go ]; do sleep 0.1; done; echo END"
        command = threads.submit(fleet.rmctl, "run", "--name", name, "--", "sh", "-c", script)
        until((tmp_path / name).exists)
        succeed(fleet, "wait", f"job/{name}/primary/run", "--for=jsonpath={.status.phase}=running")
        return command, status(fleet, f"job/{name}/primary/run")["node"]

    initial_output = "BEGIN\n" + "".join(f"{row}\n" for row in range(1, 21))
    with ThreadPoolExecutor() as threads:
        try:
            command, node = dump("whole")
            for rejected in (fleet.rmctl("restart", "job/whole/primary/run"), fleet.rmctl("migrate", "whole/run")):
                assert (rejected.code, "`rmctl stop whole/primary/run --now`" in rejected.err) == (3, True), rejected
            drain = threads.submit(fleet.rmctl, "drain", node)
            until(lambda: "RunningToCompletion" in fleet.rmctl("get", f"drain/{node}", "-o", "json").out)
            (tmp_path / "whole.go").touch()
            assert (command.result().code, command.result().out, drain.result().code) == (
                0,
                f"{initial_output}END\n",
                0,
            )
            succeed(fleet, "uncordon", node)

            command, node = dump("cut")
            forced = fleet.rmctl("drain", node, "--timeout", "1s", *FORCE)
            assert (forced.code, "cut/primary/run is a run-to-completion job: it will be evicted" in forced.err) == (
                0,
                True,
            )
            error = (
                f"the command was evicted before it finished and will not be retried: evicted by the drain of {node}"
            )
            assert tuple(command.result()) == (8, initial_output, f"rmctl: error: {error}\n")
            assert status(fleet, "job/cut/primary/run")["phase"] == "dropped"
            succeed(fleet, "uncordon", node)

            command, node = dump("moved")
            assert succeed(fleet, "migrate", "moved/run", *FORCE) == f"job/moved/primary/run was evicted from {node}\n"
            assert (command.result().code, command.result().out) == (8, initial_output)
            assert [(tmp_path / name).read_text() for name in ("whole", "cut", "moved")] == ["\n"] * 3
        finally:
            for name in ("whole", "cut", "moved"):
                (tmp_path / f"{name}.go").touch()


def test_the_last_ready_job_moves_only_by_force(fleet: Fleet, tmp_path: Path) -> None:
    add_nodes(fleet, "abc")
    succeed(fleet, "apply", "-f", "-", "--wait", stdin=a_web(tmp_path, count=2))
    (tmp_path / "down.web-2").touch()
    succeed(fleet, "wait", "job/w/primary/web-2", "--for=condition=Ready=False")
    before = status(fleet, "job/w/primary/web")
    waited = fleet.rmctl("drain", before["node"], "--timeout", "3s")
    reason = (
        "is waiting: it is the last ready job, and w/primary/web-2 is not ready; use --force to proceed with downtime"
    )
    assert (waited.code, f"w/primary/web  {reason}\n" in waited.err) == (8, True), waited
    assert status(fleet, "job/w/primary/web")["pid"] == before["pid"]
    forced = fleet.rmctl("drain", before["node"], *FORCE)
    warning = "rmctl: warning: no job in w/web will be ready while the last ready job is moving"
    assert (forced.code, forced.err.splitlines()[0]) == (0, warning), forced
    assert status(fleet, "job/w/primary/web")["node"] != before["node"]


def test_drains_through_two_servers_leave_one_job_ready(tmp_path: Path) -> None:
    with some_servers(postgres.shared().create(), "xy") as servers, ThreadPoolExecutor() as threads:
        fleet, other = servers.fleets.values()
        servers.start("x")
        servers.start("y")
        add_nodes(fleet, "ab")
        succeed(fleet, "patch", "pool/default", "-p", '{"spec": {"disruption": {"maxMoving": 4}}}')
        succeed(fleet, "apply", "-f", "-", "--wait", stdin=a_web(tmp_path, count=2))
        for name in "cd":
            fleet.agent(name, "--capacity", "1", "--server", f"unix:{other.directory}/agents.sock")
        history = History(fleet)
        for drain in [threads.submit(succeed, fleet, "drain", "a"), threads.submit(succeed, other, "drain", "b")]:
            drain.result()
        succeed(fleet, "wait", "job/w/primary/web", "job/w/primary/web-2")
        assert (nodes_of_jobs(fleet), history.fewest_ready(), servers.errors()) == (["c", "d"], 1, [])


def test_replicas_that_are_interrupted_together_move_one_at_a_time(fleet: Fleet, tmp_path: Path) -> None:
    add_nodes(fleet, "ab")
    pair = a_web(tmp_path, bundle={"resiliencePolicy": {"sameNode": "forbid"}})
    succeed(fleet, "apply", "-f", "-", "--wait", stdin=pair)
    forced = fleet.rmctl("drain", "a", "b", *FORCE, "--timeout", "1h", "--no-wait")
    assert (forced.code, forced.err.splitlines()[0]) == (
        0,
        "rmctl: warning: no job in w/web will be running: no other node fits",
    )
    succeed(fleet, "uncordon", "a", "b")
    add_nodes(fleet, "cd")
    history = History(fleet)
    succeed(fleet, "interrupt", "a", "b", "--deadline", "2m")
    succeed(fleet, "wait", "interruption/a", "interruption/b")
    succeed(fleet, "wait", "job/w/primary/web", "job/w/backup/web")
    moved = [job for node in "ab" for job in status(fleet, f"interruption/{node}")["movedJobs"]]
    assert (sorted(moved), nodes_of_jobs(fleet)) == (["w/backup/web", "w/primary/web"], ["c", "d"])
    assert history.fewest_ready() == 1


def test_a_drain_and_a_rollout_take_turns(fleet: Fleet, tmp_path: Path) -> None:
    add_nodes(fleet, "abcd")
    succeed(fleet, "apply", "-f", "-", "--wait", stdin=a_web(tmp_path, count=3))
    node, history = status(fleet, "job/w/primary/web-3")["node"], History(fleet)
    with ThreadPoolExecutor() as threads:
        update = a_web(tmp_path, count=3, env={"VERSION": "2"})
        rollout = threads.submit(succeed, fleet, "apply", "-f", "-", "--wait", stdin=update)
        succeed(fleet, "wait", "bundle/w", "--for=jsonpath={.status.observedGeneration}=2")
        succeed(fleet, "drain", node)
        rollout.result()
    succeed(fleet, "wait", "job/w/primary/web", "job/w/primary/web-2", "job/w/primary/web-3")
    assert (node in nodes_of_jobs(fleet), history.fewest_ready()) == (False, 2)


def test_co_located_jobs_leave_a_drained_node_while_one_of_them_is_being_updated(fleet: Fleet) -> None:
    def pair(version: str) -> str:
        entries = a_job_entry("app", coLocateWith=["log"], env={"VERSION": version}), a_job_entry("log")
        return json.dumps(a_document("bundle", "w", a_bundle(*entries, pool="default")))

    fleet.agent("a", "--capacity", "2")
    succeed(fleet, "apply", "-f", "-", "--wait", stdin=pair("1"))
    succeed(fleet, "drain", "a", "--no-wait")
    succeed(fleet, "apply", "-f", "-", stdin=pair("2"))
    succeed(fleet, "wait", "job/w/primary/app", "--for=jsonpath={.status.deferred.reason}=NoFit")
    fleet.agent("b", "--capacity", "2")
    succeed(fleet, "reconcile", "job/w/primary/app")
    succeed(fleet, "drain", "a", "--timeout", "1m")
    succeed(fleet, "wait", "job/w/primary/app", "job/w/primary/log")
    assert nodes_of_jobs(fleet) == ["b", "b"]


def test_a_job_on_an_evicted_node_restarts_without_waiting_for_node_loss(cloud: tuple[Fleet, Ec2]) -> None:
    """The agent outlives its instance here, so the node is never lost. Only the eviction can move the job."""
    fleet, site = cloud
    pool = FLEET.partition("---")[0].replace("idleSeconds: 2", "idleSeconds: 600")
    own = "  tiers:\n    - {name: own, kind: local-servers, scaleOut: fixed}\n"
    entry = a_job_entry(requirements={"maxRestartsPerHour": 0})
    bundle = json.dumps(a_document("bundle", "w", a_bundle(entry, pool="cloud")))
    succeed(fleet, "apply", "-f", "-", stdin=pool.replace("  tiers:\n", own) + f"---\n{bundle}")
    machine = boot(fleet, until(lambda: launches(site))[0])
    succeed(fleet, "wait", "bundle/w")
    fleet.joined("free", succeed(fleet, "node", "token", "free", "--pool", "cloud").strip(), "--capacity", "1")
    succeed(fleet, "evict", machine, "--reason", "smoke", "--yes")
    succeed(fleet, "wait", "job/w/primary/web", "--for=jsonpath={.status.node}=free")
    succeed(fleet, "wait", "job/w/primary/web")
    job = status(fleet, "job/w/primary/web")
    assert (job["lastExit"]["cause"], job["restarts"]["lost"], job["restarts"]["lastHour"]) == ("evicted", 0, 0)
    assert status(fleet, "bundle/w").get("broken") is None


def test_a_job_with_drop_is_not_restarted_after_a_lost_move(fleet: Fleet, tmp_path: Path) -> None:
    """The first instance runs, but its replacement exits before it becomes ready."""
    add_nodes(fleet, "ab")
    starts = tmp_path / "starts"
    entry = a_job_entry(
        command=["sh", "-c", f'echo >>{starts}; [ "$(wc -l <{starts})" = 1 ] || exit 1; touch up; exec sleep 999'],
        readiness={"exec": ["test", "-e", "up"], "periodSeconds": 1},
        requirements={"onRuntimeFailure": "drop"},
    )
    bundle = json.dumps(a_document("bundle", "w", a_bundle(entry, pool="default")))
    succeed(fleet, "apply", "-f", "-", "--wait", stdin=bundle)
    assert fleet.rmctl("migrate", "w/web").code == 8
    job = until(lambda: status(fleet, "job/w/primary/web"), lambda job: job["phase"] == "dropped")
    assert (job["lastExit"]["cause"], job["terminal"].partition(":")[0], starts.read_text()) == (
        "moveLost",
        "Dropped",
        "\n\n",
    )
