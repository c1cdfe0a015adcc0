"""The bundles of a day, and what each of them promises."""

from __future__ import annotations

from pathlib import Path
from random import Random
from sys import executable
from typing import Any

from tests.support.builders import a_job_entry
from tests.support.container_nodes import IMAGE
from tests.support.traffic_clients import TWO_NODES
from tests.support.traffic_scenarios import OWN

SERVICES = ("web", "channel", "held", "fenced", "pair", "filler")
"""These may get a broken version."""
BUNDLES = (*SERVICES, "store", "files", "show", "sweep", "cron")
SINGLETONS = ("held", "fenced", "store", "files", "sweep", "cron")
REPLICATED = ("web", "channel", "store")
PROTECTABLE = ("web", "channel/primary/mixer", "held", "pair", "filler", "store", "files")
VOLUMES = {
    "store/primary/db": "store/primary/db/data",
    "store/primary/db-2": "store/primary/db-2/data",
    "files/primary/uploads": "files/primary/data",
}
"""The volume of each container job."""
UPDATE = {"minReadySeconds": 1, "readyTimeoutSeconds": 60}


class Workload:
    """`shared` has the programs and the ledger. The seed chooses the strategies, which then stay for the day."""

    def __init__(self, shared: Path, seed: int) -> None:
        random = Random(seed)
        self._shared = shared
        self._strategies = {name: random.choice(("stopThenStart", "overlap")) for name in SERVICES}
        self._updates = {name: random.choice(({}, {"onFailure": "undo"})) for name in SERVICES}
        self._updates["web"] = random.choice(({}, {"onFailure": "undo"}, {"canary": 1}))

    def spec(self, name: str, version: str) -> dict[str, Any]:
        return {"pool": "default", "update": UPDATE | self._updates.get(name, {})} | self._fields(name, version)

    def _fields(self, name: str, version: str) -> dict[str, Any]:
        moves = {"migrationStrategy": self._strategies.get(name, "stopThenStart")}
        match name:
            case "web":
                return {"jobs": [self._process("web", version, port="8100+", count=3, routes=[OWN], **moves)]}
            case "channel":
                # A failover may restart a protected mixer, so the outages of a calm round must be too short for one.
                jobs = [
                    self._process("playout", version, port="8200+", **moves),
                    self._process("mixer", "v0", onDemotion="restart"),
                ]
                return {"jobs": jobs, "resiliencePolicy": TWO_NODES, "failover": {"afterSeconds": 45}}
            case "held":
                return {"jobs": [self._process("one", version, onDisconnect="hold", movable=True)]}
            case "fenced":
                return {"jobs": [self._process("one", version, onDisconnect="stop")]}
            case "pair":
                left = self._process("left", version, port="8300", coLocateWith=["right"], **moves)
                return {"jobs": [left, self._process("right", "v0", **moves)]}
            case "filler":
                return {"jobs": [self._process("fill", version, cpus=1.5, count=4, preemptible=True, **moves)]}
            case "store":
                return {"jobs": [self._container("db", version, count=2)], "persistentVolumes": True}
            case "files":
                return {"jobs": [self._container("uploads", version)], "volumes": ["data"], "persistentVolumes": True}
            case "show":
                return {"jobs": [self._process("live", version)]}
            case "sweep":
                return {"jobs": [self._process("task", version, 3, tasks=10, count=2, onDisconnect="hold")]}
            case "cron":
                return {"jobs": [self._process("tick", "v0", 5, schedule={"cron": "* * * * *"}, onDisconnect="hold")]}
            case "urgent":
                return {"jobs": [self._process("big", version, 5, cpus=2.6, runToCompletion=True)]}
        raise ValueError(f"unknown bundle {name!r}")

    def _process(
        self, name: str, version: str, seconds: int = 0, *, port: str = "", cpus: float = 0.1, **fields: Any
    ) -> dict[str, Any]:
        program = "no-such-program" if version.endswith("-missing") else executable
        command = [program, "-S", f"{self._shared}/job.py", f"{self._shared}/ledger", version, str(seconds)]
        requirements: dict[str, Any] = {"requiredCapacity": cpus}
        if port:
            requirements["requiredHostPorts"] = [f"{port}/tcp"]
            fields["readiness"] = {"tcp": int(port.removesuffix("+")), "periodSeconds": 1}
        return _entry(name, command, requirements, **fields)

    def _container(self, name: str, version: str, **fields: Any) -> dict[str, Any]:
        command = ["sh", f"{self._shared}/writer.sh", f"{self._shared}/ledger.fifo", version]
        container = {"volumes": {"/data": "data", str(self._shared): f"{self._shared}:ro"}}
        requirements = {"requiredCapacity": 0.1}
        return _entry(name, command, requirements, image=IMAGE, container=container, onDisconnect="hold", **fields)


def _entry(name: str, command: list[str], requirements: dict[str, Any], **fields: Any) -> dict[str, Any]:
    return a_job_entry(name, command=command, requirements=requirements, stopGraceSeconds=5, **fields)


def version_of(command: list[str]) -> str:
    """The version in a job's command line, or an empty string for any other program."""
    for position, word in enumerate(command[:-2]):
        if word.endswith(("/job.py", "/writer.sh")):
            return command[position + 2]
    return ""
