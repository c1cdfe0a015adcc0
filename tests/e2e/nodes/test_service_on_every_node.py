"""A configured node service is placed first on each new node, and stops before its node is deleted."""

from __future__ import annotations

import json
from collections import Counter
from typing import Any

from rmctl.agent.shim.processes import is_running, start_time
from tests.support.fleet import Fleet, a_fleet

SETTINGS = """\
experimental.nodeServices = true

[[nodeServices]]
name = "ship"
pools = "all"
job = {command = ["sleep", "1000"], requirements = {requiredCapacity = 1}}
"""


def jobs(fleet: Fleet) -> list[dict[str, Any]]:
    items: list[dict[str, Any]] = json.loads(fleet.rmctl("get", "jobs", "-o", "json").out)["items"]
    return items


def job_counts(fleet: Fleet, node: str) -> Counter[str]:
    """Counts the node's jobs by bundle or service."""
    return Counter(job["spec"]["bundle"] for job in jobs(fleet) if job["status"].get("node") == node)


def many(count: int) -> str:
    requirements = {"requiredCapacity": 1, "onRuntimeFailure": "avoidSpare"}
    entries = [{"jobName": f"j{n}", "command": ["sleep", "1000"], "requirements": requirements} for n in range(count)]
    spec = {"pool": "default", "jobs": entries}
    return json.dumps({"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": "many"}, "spec": spec})


def test_a_service_runs_once_on_every_node_and_no_drain_waits_for_it() -> None:
    with a_fleet() as fleet:
        config = fleet.directory / "server.toml"
        config.write_text(SETTINGS)
        fleet.server("--config", str(config))
        assert fleet.rmctl("apply", "-f", "-", stdin=many(20)).code == 0
        for node in ("a", "b"):
            fleet.agent(node, "--capacity", "4")
            running = f"{{.status.running}}={len(fleet.nodes)}"
            assert fleet.rmctl("wait", "node-service/ship", f"--for=jsonpath={running}").code == 0
            waiting = f"{{.status.waitingJobs}}={20 - 3 * len(fleet.nodes)}"
            assert fleet.rmctl("wait", "pool/default", f"--for=jsonpath={waiting}").code == 0
            assert job_counts(fleet, node) == {"ship": 1, "many": 3}

        service = json.loads(fleet.rmctl("get", "node-service/ship", "-o", "json").out)
        service["spec"]["job"]["requirements"]["requiredMemoryMiB"] = 10_000_000
        planned = fleet.rmctl("plan", "-f", "-", stdin=json.dumps({**service, "metadata": {"name": "ship"}}))
        assert "ship/primary/a would keep running on a with its old spec until the new one fits" in planned.err, planned

        assert fleet.rmctl("delete", "bundle/many").code == 0
        drained = fleet.rmctl("drain", "b", "--timeout", "60s")
        assert drained.code == 0, drained.err
        (pid,) = (job["status"]["pid"] for job in jobs(fleet) if job["status"]["node"] == "b")
        started = start_time(pid)
        assert started is not None
        assert is_running(pid, started)
        deleted = fleet.rmctl("delete", "node/b")
        assert deleted.code == 0, deleted.err
        assert not is_running(pid, started)
        assert [job["metadata"]["name"] for job in jobs(fleet)] == ["ship.primary.a"]
