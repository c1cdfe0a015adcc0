"""The CLI and the agent of the previous release, unpacked from git, work with this server."""

from __future__ import annotations

import json

import pytest

from rmctl.resources.version import VERSION
from tests.compatibility.releases import PREVIOUS, output
from tests.fixtures.releases import current_with_one_node, previous_release  # noqa: F401
from tests.support.fleet import Fleet
from tests.support.waiting import until

BUNDLE = """\
apiVersion: rmctl/v1
kind: bundle
metadata: {name: site}
spec:
  jobs:
    - jobName: web
      command: [sh, -c, 'cat greeting; echo " $TOKEN"; exec sleep 1000']
      files: {greeting: hello}
      secretEnv: {TOKEN: {secret: api, key: token, mask: false}}
      readiness: {exec: [test, -e, greeting], periodSeconds: 0.2}
"""


@pytest.mark.slow
@pytest.mark.parametrize("version", [PREVIOUS])
def test_the_previous_cli_and_agent_work_until_they_are_upgraded(current: Fleet, previous: Fleet, version: str) -> None:
    """One test, because unpacking and starting the release takes most of its time."""
    current.server()
    versions = json.loads(output(previous, "version", "-o", "json"))
    assert (versions["client"], versions["server"]) == (version, VERSION)

    agent = previous.joined("box", output(current, "node", "token", "box").strip(), "--capacity", "4", "--no-gpus")
    assert agent.line.startswith("rmctl agent ready"), (current.directory / "agent.log").read_text()
    output(current, "secret", "set", "api", "token", stdin="world")
    assert output(previous, "apply", "-f", "-", "--wait", stdin=BUNDLE).startswith("bundle/site created\n")
    until(lambda: output(current, "logs", "site/web"), lambda log: log == "hello world\n")
    assert output(previous, "logs", "site/web") == "hello world\n"
    assert previous.rmctl("exec", "site/web", "--", "sh", "-c", "exit 9").code == 9
    assert current.rmctl("exec", "site/web", "--", "cat", "greeting") == (0, "hello", "")
    assert output(previous, "get", "jobs").splitlines()[1].split()[0] == "job/site/primary/web"
    assert "box" in output(previous, "describe", "job/site/primary/web")

    output(previous, "run", "--name", "sweep", "--array", "0-1", "--", "sh", "-c", "echo task $RM_TASK_INDEX")
    assert "task 1" in output(current, "logs", "sweep/run", "--task", "1")
    assert f"older than the server ({VERSION}): box ({version})" in current.rmctl("doctor").out

    instance = ("get", "job/site/primary/web", "-o", "jsonpath={.status.phase} {.status.pid} {.status.instanceId}")
    before = output(current, *instance)
    agent.popen.terminate()
    agent.popen.wait()
    current.restart_agent("box", "--capacity", "4", "--no-gpus")
    output(current, "wait", "node/box", f"--for=jsonpath={{.status.agentVersion}}={VERSION}")
    assert output(current, "exec", "site/web", "--", "cat", "greeting") == "hello"
    assert output(current, *instance) == before
    assert output(previous, "delete", "bundle/site") == "bundle/site deleted\n"
