"""Counted resources and listed devices, from the agent's options to `why`, `top` and `describe`."""

from __future__ import annotations

import json

from tests.support.fleet import a_fleet
from tests.support.waiting import until

BUNDLE = """\
apiVersion: rmctl/v1
kind: bundle
metadata: {{name: {name}}}
spec:
  jobs:
    - jobName: encode
      command: [sh, -c, "echo $RM_DEVICE_PATHS; exec sleep 1000"]
      requirements:
        requiredCapacity: 0.1
        requiredResources: {{nvenc-sessions: 5}}
        devices: [{{class: sdi, units: 500}}]
"""


def test_a_job_waits_for_a_counted_resource_until_the_node_offers_more() -> None:
    with a_fleet() as fleet:
        fleet.server()
        devices = fleet.directory / "devices.json"
        devices.write_text(json.dumps([{"id": "sdi0", "class": "sdi", "paths": ["/dev/null"]}]))
        flags = ("--capacity", "2", "--add-devices", str(devices), "--resource")
        agent = fleet.agent("box", *flags, "nvenc-sessions=8")
        assert fleet.rmctl("apply", "-f", "-", "--wait", stdin=BUNDLE.format(name="one")).code == 0
        assert until(lambda: fleet.rmctl("logs", "one").out) == "/dev/null\n"
        fleet.rmctl("apply", "-f", "-", stdin=BUNDLE.format(name="two"))
        shortage = "has 3 nvenc-sessions free, 5 needed"
        until(lambda: fleet.rmctl("why", "job/two/primary/encode").out, lambda text: shortage in text)
        until(lambda: fleet.rmctl("top", "nodes").out, lambda text: "NVENC-SESSIONS" in text and "5 of 8" in text)
        assert "sdi0 sdi 0.5 of 1 claimed" in " ".join(fleet.rmctl("describe", "node", "box").out.split())
        agent.popen.terminate()
        agent.popen.wait()
        fleet.restart_agent("box", *flags, "nvenc-sessions=10")
        assert fleet.rmctl("wait", "job/two/primary/encode").code == 0
