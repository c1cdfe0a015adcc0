"""Real processes in a preempted reservation get their full grace period before they lose their devices."""

from __future__ import annotations

import json
import signal
from typing import Any

from rmctl.resources.instants import instant
from tests.support.fleet import Fleet, a_fleet

GRACE = 3
TIDY = "trap 'echo tidies; sleep 1; echo ends; exit 0' TERM; echo runs; while :; do sleep 0.1; done"
STUBBORN = "trap 'echo refuses' TERM; echo runs; while :; do sleep 0.1; done"


def entry(name: str, script: str) -> dict[str, Any]:
    requirements = {
        "requiredCapacity": 0.1,
        "devices": [{"class": "gpu", "count": 1}],
        "onRuntimeFailure": "avoidSpare",
    }
    return {"jobName": name, "command": ["sh", "-c", script], "requirements": requirements, "stopGraceSeconds": GRACE}


def status(fleet: Fleet, name: str) -> dict[str, Any]:
    return json.loads(fleet.rmctl("get", name, "-o", "json").out)["status"]


def test_preempted_jobs_get_their_grace_period_before_capacity_is_reassigned() -> None:
    with a_fleet() as fleet:
        fleet.server()
        (fleet.directory / "devices.json").write_text(
            json.dumps([{"id": f"GPU-{at}", "class": "gpu"} for at in range(2)])
        )
        fleet.agent("box", "--capacity", "4", "--devices", str(fleet.directory / "devices.json"))
        assert fleet.rmctl("wait", "node/box").code == 0
        spot = fleet.rmctl("reserve", "spot", "--gpus", "2", "--preemptible", "--holder", "train")
        assert spot.code == 0, spot.out + spot.err
        spec = {"pool": "default", "jobs": [entry("tidy", TIDY), entry("stubborn", STUBBORN)]}
        bundle = {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": "train"}, "spec": spec}
        result = fleet.rmctl("apply", "-f", "-", "--wait", stdin=json.dumps(bundle))
        assert result.code == 0, result.out + result.err
        assert "in reservation spot" in fleet.rmctl("why", "job/train/primary/tidy").out

        urgent = fleet.rmctl("reserve", "urgent", "--gpus", "2", "--preempts")
        assert (urgent.code, "jobs of reservation spot must stop first" in urgent.err) == (0, True), urgent.err

        logs = {name: fleet.rmctl("logs", f"train/{name}").out for name in ("tidy", "stubborn")}
        assert logs["tidy"].splitlines()[-2:] == ["tidies", "ends"]
        assert "refuses" in logs["stubborn"]
        urgent_status = status(fleet, "reservation/urgent")
        exits = {name: status(fleet, f"job/train/primary/{name}")["lastExit"] for name in ("tidy", "stubborn")}
        assert (exits["tidy"]["code"], exits["stubborn"]["signal"]) == (0, signal.SIGKILL)
        assert instant(exits["stubborn"]["at"]) - instant(urgent_status["start"]) >= GRACE
        (booked_at,) = (
            condition["lastTransitionTime"]
            for condition in urgent_status["conditions"]
            if condition["type"] == "Booked"
        )
        assert instant(booked_at) >= max(instant(last["at"]) for last in exits.values())

        why = fleet.rmctl("why", "reservation/spot").out
        assert "reservation/spot was preempted by reservation urgent and is waiting for capacity" in why
        assert fleet.rmctl("delete", "reservation/urgent").code == 0
        assert fleet.rmctl("wait", "bundle/train", "--timeout", "60s").code == 0
        assert "in reservation spot" in fleet.rmctl("why", "job/train/primary/tidy").out
