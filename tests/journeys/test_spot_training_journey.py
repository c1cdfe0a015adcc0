"""A gang trains on spot instances through a rebalance recommendation and a reclaim, and resumes from its checkpoint.

The instances are real agents that their user data has started, behind the mock EC2, each with its own metadata service.
"""

from __future__ import annotations

import json
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from rmctl.controllers.kinds.interruption import DRAIN_SECONDS
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.instants import rfc3339
from tests.support.cloud_servers import launches, server_of
from tests.support.cloud_sites import Ec2
from tests.support.elastic_pool import get
from tests.support.metadata_service import metadata_service
from tests.support.spot_instance import FLEET, boot
from tests.support.waiting import until

pytestmark = [pytest.mark.night, pytest.mark.timeout(1200)]
POOL = FLEET.partition("---")[0]
TRAIN = """\
import os, signal, sys, time
from pathlib import Path

shared, rank = Path(sys.argv[1]), os.environ["RM_RANK"]
checkpoint = shared / f"checkpoint-{rank}"
step = int(checkpoint.read_text()) if checkpoint.exists() else 0

def note(text):
    with (shared / f"log-{rank}").open("a") as log:
        print(text, file=log)

def save(*_):
    time.sleep(8)
    checkpoint.write_text(str(step))
    note(f"saved {step}")

signal.signal(signal.SIGUSR1, save)
note(f"started {step}")
while not (shared / "enough").exists():
    time.sleep(0.1)
    step += 1
"""


def test_a_gang_resumes_from_the_checkpoint_that_its_warning_caused(tmp_path: Path) -> None:
    def logs() -> list[list[str]]:
        paths = (tmp_path / f"log-{rank}" for rank in (0, 1))
        return [path.read_text().splitlines() if path.exists() else [] for path in paths]

    site = Ec2(Threads())
    with server_of(site) as fleet, ExitStack() as cleanup:
        services = [cleanup.enter_context(metadata_service()) for _ in range(3)]
        train = {"jobName": "train", "command": [sys.executable, "-c", TRAIN, str(tmp_path)], "gang": True, "count": 2}
        train |= {"warning": {"signal": "USR1", "seconds": 20}, "requirements": {"requiredCapacity": 2}}
        spec = {"pool": "cloud", "jobs": [train | {"timeLimitSeconds": 36000}]}
        bundle = json.dumps({"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": "model"}, "spec": spec})
        assert fleet.rmctl("apply", "-f", "-", stdin=f"{POOL}---\n{bundle}").code == 0
        first, second = until(lambda: launches(site), lambda found: len(found) == 2)
        doomed = boot(fleet, first, services[0])
        boot(fleet, second, services[1])
        until(logs, lambda found: found == [["started 0"]] * 2)

        services[0].advise(rfc3339(time.time()))
        until(lambda: fleet.rmctl("get", f"drain/{doomed}").code == 0)
        drain = lambda: get(fleet, f"drain/{doomed}")["status"].get("phase")
        until(drain, lambda phase: phase == "partial", timeout=DRAIN_SECONDS["rebalance"] + 60)
        assert logs() == [["started 0"]] * 2
        assert "terminate" not in get(fleet, f"node/{doomed}")["status"]

        services[0].interrupt(rfc3339(int(time.time()) + 70))
        saved = until(logs, lambda found: all(len(log) == 2 for log in found), timeout=120)
        boot(fleet, until(lambda: launches(site)[2:], timeout=120)[0], services[2])
        resumed = until(logs, lambda found: all(len(log) == 3 for log in found), timeout=180)
        assert resumed == [[*log, log[1].replace("saved", "started")] for log in saved]
        assert all(int(log[1].split()[1]) > 0 for log in saved)

        (tmp_path / "enough").touch()
        assert fleet.rmctl("wait", "bundle/model", "--for=completed").code == 0
        assert logs() == resumed
