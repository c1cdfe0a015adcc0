"""A bad image with a real server, real agents and real jobs, whose instances come from the local EC2 server."""

from __future__ import annotations

import base64
import json
import re
import shlex
from urllib.parse import parse_qs

import pytest

from tests.support.waiting import until

GOOD, BAD = "ami-12c6146b", "ami-03cf127a"
POOL = """\
apiVersion: rmctl/v1
kind: pool
metadata: {name: cloud}
spec:
  disruption: {improve: [outdated]}
  tiers:
    - name: main
      kind: aws
      scaleOut: elastic
      region: eu-central-1
      zones: [eu-central-1a]
      machine: {image: IMAGE}
      candidateInstanceTypes:
        - {instanceType: m5.large, totalCapacity: 2, totalCores: 2, memoryMiB: 1024, pricePerHour: 0.1}
"""
SCRIPT = "while [ ! -e DIRECTORY/broken-$NODE ]; do sleep 0.5; done; exit 3"
JOB = {"jobName": "app", "count": 2, "migrationStrategy": "overlap"}
NEEDS = {"requiredCapacity": 2, "onRuntimeFailure": "avoidSpare", "maxRestartsPerHour": 0, "essential": False}


@pytest.mark.night
def test_a_bad_image_gets_one_instance_and_the_halt_brings_its_job_back(cloud, tmp_path):
    fleet, site = cloud
    images: dict[str, str] = {}

    def read(name: str) -> dict:
        """Start the agent of each new instance, as its first boot would, and return the resource's conditions."""
        for body in [parse_qs(body.decode()) for action, body in site.requests if action == "RunInstances"]:
            user_data = base64.b64decode(body["UserData"][0]).decode()
            flags = shlex.split(re.findall("RMCTL_AGENT_FLAGS=(.*)", user_data)[0])
            if (node := flags[flags.index("--node") + 1]) not in images:
                images[node] = body["ImageId"][0]
                fleet.joined(node, re.findall("RM_JOIN_TOKEN=(.*)", user_data)[0], "--capacity", "2", "--no-gpus")
        status = json.loads(fleet.rmctl("get", name, "-o", "json").out)["status"]
        return {each["type"]: each for each in status["conditions"]} | {"status": status}

    command = ["sh", "-c", SCRIPT.replace("DIRECTORY", str(tmp_path)).replace("$NODE", "$RM_NODE")]
    spec = {"pool": "cloud", "jobs": [{**JOB, "command": command, "requirements": NEEDS}]}
    bundle = {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": "web"}, "spec": spec}
    for document in (POOL.replace("IMAGE", GOOD), json.dumps(bundle)):
        assert fleet.rmctl("apply", "-f", "-", stdin=document).code == 0
    until(lambda: read("bundle/web"), lambda bundle: bundle["Ready"]["status"] == "True")

    assert fleet.rmctl("apply", "-f", "-", stdin=POOL.replace("IMAGE", BAD)).code == 0
    until(lambda: read("pool/cloud")["status"]["improvement"], lambda state: state.get("history"))
    (bad,) = (node for node, image in images.items() if image == BAD)
    (tmp_path / f"broken-{bad}").touch()
    stalled = until(lambda: read("pool/cloud").get("Stalled"))
    assert (stalled["reason"], f"crashed on {bad}: exit 3" in stalled["message"]) == ("RolloutFailed", True)
    assert "pool/cloud" in fleet.rmctl("get", "resources", "--problems").out

    until(lambda: (read("bundle/web")["Ready"]["reason"], len(images)), lambda state: state == ("AllRunning", 4))
    assert "rollout halted" in fleet.rmctl("why", f"node/{bad}").out

    assert fleet.rmctl("undo", "pool/cloud").code == 0
    until(lambda: read("pool/cloud")["status"], lambda _status: fleet.rmctl("get", f"node/{bad}").code != 0)
    assert sorted(images.values()) == [BAD, GOOD, GOOD, GOOD]
    assert fleet.rmctl("promote", "pool/cloud").out.strip() == "pool/cloud unchanged: nothing to promote"
