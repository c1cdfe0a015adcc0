"""Stuck deletions report what they are waiting for, and can be forced with a reason."""

from __future__ import annotations

import getpass
import json
import signal
from collections.abc import Iterator

import pytest

from tests.support.fleet import Fleet, Process, a_fleet

BUNDLE = """\
apiVersion: rmctl/v1
kind: bundle
metadata: {name: stuck}
spec:
  pool: default
  jobs:
    - jobName: main
      command: [sleep, "1000"]
      onDisconnect: hold
      requirements: {requiredCapacity: 0.5, onRuntimeFailure: avoidSpare}
"""
JOB = "job/stuck/primary/main"


class Silenced:
    """A fleet whose only agent has been frozen with SIGSTOP while running a job."""

    def __init__(self, fleet: Fleet, agent: Process) -> None:
        self.fleet = fleet
        self.agent = agent
        self.rmctl = fleet.rmctl

    def get(self, resource: str, expression: str) -> str:
        return self.rmctl("get", resource, "-o", f"jsonpath={expression}").out.strip()


@pytest.fixture
def silenced() -> Iterator[Silenced]:
    with a_fleet() as fleet:
        fleet.server()
        agent = fleet.agent("mybox", "--capacity", "4")
        assert fleet.rmctl("wait", "node/mybox").code == 0
        result = fleet.rmctl("apply", "-f", "-", "--wait", stdin=BUNDLE)
        assert result.code == 0, result.err
        agent.popen.send_signal(signal.SIGSTOP)
        yield Silenced(fleet, agent)
        agent.popen.send_signal(signal.SIGCONT)


@pytest.mark.req("S3")
def test_a_stuck_deletion_is_explained_and_can_be_forced_with_a_reason(silenced: Silenced) -> None:
    uid, pid = silenced.get(JOB, "{.metadata.uid}"), silenced.get(JOB, "{.status.pid}")
    assert silenced.rmctl("delete", "bundle/stuck", "--wait=false").out == "bundle/stuck is being deleted\n"
    assert silenced.rmctl("wait", JOB, "--for=jsonpath={.status.phase}=stopping").code == 0
    row = silenced.rmctl("get", "bundle/stuck", "--no-headers").out
    assert row.split()[1:3] == ["False", "Deleting"]
    assert "is being deleted: 1 job left to stop; for " in row
    assert row.rstrip().endswith("blocked by rmctl/jobs")
    assert "is being deleted: stopping on mybox" in silenced.rmctl("get", JOB).out
    described = silenced.rmctl("describe", "bundle/stuck").out
    explained = silenced.rmctl("why", "bundle/stuck").out.partition("\n\n")[0]  # once the node is silent, it leads
    assert described.splitlines()[0] == explained.splitlines()[-1]
    assert described.startswith("bundle/stuck is being deleted (since ")
    assert "rmctl/jobs  held by the bundle" in described
    assert described.rstrip().endswith("rmctl delete --force --reason TEXT bundle/stuck")

    rejected = silenced.rmctl("delete", "bundle/stuck", "--force")
    assert (rejected.code, rejected.err.splitlines()[0]) == (
        2,
        "rmctl: error: --force requires --reason, which is recorded in the audit log",
    )
    forced = silenced.rmctl("delete", "bundle/stuck", "--force", "--reason", "the machine is gone")
    assert forced.out.splitlines()[0] == "bundle/stuck deleted without cleanup"
    assert f"pid {pid}" in forced.out
    assert silenced.rmctl("get", "bundle/stuck").code == silenced.rmctl("get", JOB).code == 3

    audited = json.loads(silenced.rmctl("events", "--for", JOB, "-o", "json").out)["items"]
    (entry,) = [event for event in audited if event["type"] == "AuditAppended"]
    assert (entry["payload"]["by"], entry["payload"]["reason"]) == (getpass.getuser(), "the machine is gone")
    assert entry["payload"]["finalizers"] == ["rmctl/instance"]
    assert [leftover.get("kind") for leftover in entry["payload"]["left"]] == ["StopJob", None]
    output = silenced.rmctl("audit", "capacity").out
    assert (
        f"job/stuck/primary/main is running as {uid}.1.1, pid {pid}, but its job does not exist (uid {uid})" in output
    )


def test_a_force_deleted_job_is_stopped_when_its_node_reconnects(silenced: Silenced) -> None:
    assert silenced.rmctl("delete", "bundle/stuck", "--force", "--reason", "in a hurry").code == 0
    assert "unowned" in silenced.rmctl("audit", "capacity").out
    silenced.agent.popen.kill()
    silenced.agent.popen.wait()
    silenced.fleet.restart_agent("mybox")
    assert silenced.rmctl("wait", "node/mybox", "--for=jsonpath={.status.jobs}=[]").code == 0
    audits = (silenced.rmctl("audit", "capacity").out for _ in range(200))
    assert any(output == "no differences\n" for output in audits)


def test_a_deletion_with_a_stop_in_flight_finishes_when_the_node_is_declared_lost(silenced: Silenced) -> None:
    assert silenced.rmctl("delete", "bundle/stuck", "--wait=false").code == 0
    assert silenced.rmctl("wait", JOB, "--for=jsonpath={.status.phase}=stopping").code == 0
    assert silenced.rmctl("wait", "node/mybox", "--for=condition=Ready=Unknown").code == 0
    assert silenced.rmctl("node", "lost", "mybox").code == 0
    assert silenced.rmctl("wait", "bundle/stuck", "--for=delete", "--timeout", "5m").code == 0


@pytest.mark.req("B91")
def test_force_does_not_delete_a_resource_that_is_in_use_or_has_another_uid(silenced: Silenced) -> None:
    assert silenced.rmctl("delete", "pool/default", "--force", "--reason", "x").code == 3
    assert silenced.rmctl("delete", "bundle/stuck", "--force", "--reason", "x", "--uid", "not-this").code == 3
    assert silenced.rmctl("delete", JOB, "--force", "--reason", "x").code == 3
    assert silenced.get("bundle/stuck", "{.metadata.name}") == "stuck"


def test_only_an_unresponsive_node_can_be_declared_lost(silenced: Silenced) -> None:
    rejected = silenced.rmctl("node", "lost", "mybox")
    assert (rejected.code, "is still responding" in rejected.err) == (3, True)
    assert silenced.rmctl("wait", "node/mybox", "--for=condition=Ready=Unknown").code == 0
    assert silenced.rmctl("node", "lost", "mybox", "--reason", "burnt").out == "node/mybox declared lost\n"
    assert silenced.rmctl("wait", "node/mybox", "--for=condition=Ready=False").code == 0
    assert silenced.get("node/mybox", "{.status.conditions[0].reason}") == "Lost"
    assert silenced.rmctl("wait", JOB, "--for=condition=Unschedulable").code == 0
