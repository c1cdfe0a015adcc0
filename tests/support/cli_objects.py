"""Wire objects as the server returns them, for the example fleet about a minute after its creation."""

from __future__ import annotations

from typing import Any

from rmctl.cli.client.kinds import KINDS
from rmctl.resources.instants import rfc3339
from rmctl.resources.names import job_key
from tests.support.fake_api import Response

NOW = 1_770_000_000.0
Object = dict[str, Any]


def ago(seconds: float) -> str:
    return rfc3339(NOW - seconds)


def a_condition(
    type_: str, status: str, reason: str, message: str = "", *, since: float = 30, generation: int = 1
) -> Object:
    return {
        "type": type_,
        "status": status,
        "reason": reason,
        "message": message,
        "observedGeneration": generation,
        "lastTransitionTime": ago(since),
    }


def an_object(
    kind: str,
    name: str,
    ready: tuple[str, ...],
    *,
    age: float = 40,
    spec: Object | None = None,
    conditions: tuple[Object, ...] = (),
    generation: int = 1,
    observed: int | None = None,
    metadata: Object | None = None,
    **fields: Any,
) -> Object:
    """`ready` holds the Ready condition's status, reason and message."""
    seen = generation if observed is None else observed
    status, reason, *message = ready
    first = a_condition("Ready", status, reason, *message, generation=seen)
    about: Object = {"name": name, "uid": f"uid-{name}", "resourceVersion": "5", "generation": generation}
    if kind in ("bundle", "job", "template", "reservation", "migration"):
        about["namespace"] = "default"
    about["creationTimestamp"] = ago(age)
    return {
        "apiVersion": "rmctl/v1",
        "kind": kind,
        "metadata": {**about, **(metadata or {})},
        "spec": spec or {},
        "status": {"observedGeneration": seen, "conditions": [first, *conditions], **fields},
    }


def a_job(name: str, ready: tuple[str, ...], *, spec: Object | None = None, **fields: Any) -> Object:
    """`name` is the display name, such as `hello/primary/web`."""
    key = job_key(name)
    assert key is not None
    requirements = {"requiredCapacity": 0.5, "onRuntimeFailure": "avoidSpare"}
    identity = {"bundle": key.bundle, "role": key.role, "jobName": key.job, "index": 0}
    defaults = {**identity, "pool": "local", "requirements": requirements}
    owner = {"kind": "bundle", "name": key.bundle, "uid": f"uid-{key.bundle}", "controller": True}
    metadata = {"ownerReferences": [owner]}
    return an_object("job", key.wire, ready, spec={**defaults, **(spec or {})}, metadata=metadata, **fields)


def a_running_job(name: str, node: str, pid: int, *ports: str, **fields: Any) -> Object:
    zone = f"zone-{node[-1]}"
    return a_job(
        name,
        ("True", "Running", f"is running on {node}"),
        node=node,
        tier="local",
        zone=zone,
        pid=pid,
        ports=list(ports),
        phase="running",
        **{"attempt": 1, "instanceKey": "primary", "startedAt": ago(35), "readyAt": ago(34), "age": 36, **fields},
    )


NO_FIT = "no node fits: 2 nodes lack capability nvenc; 1 node has 2.5 vCPU free, 6 needed"


def a_waiting_job(name: str) -> Object:
    return a_job(
        name,
        ("False", "NoFit", f"is waiting for a node: {NO_FIT}"),
        spec={
            "requirements": {
                "requiredCapacity": 6,
                "requiredCapabilities": ["nvenc"],
                "onRuntimeFailure": "preferSpare",
            }
        },
        conditions=(a_condition("Unschedulable", "True", "NoFit", NO_FIT),),
        phase="pending",
        waitingSince=ago(16),
        plans=3,
        age=16,
    )


CRASHING = (
    "keeps crashing: exit 1 after 2.5s, next start at 02:40:36Z."
    " 5 of 6 restarts used: one more exit will break bundle/weather."
)


def a_crashing_job(name: str = "weather/primary/encode", **fields: Any) -> Object:
    return a_job(
        name,
        ("False", "CrashLooping", CRASHING),
        conditions=(
            a_condition("CrashLooping", "True", "RepeatedExit", "5 exits, all code 1"),
            a_condition("Unschedulable", "False", "Placed", "node-a, capacity held for the next start"),
        ),
        **{
            "phase": "backoff",
            "node": "node-a",
            "attempt": 6,
            "nextStartAt": ago(-36),
            "lastExit": {"at": ago(24), "code": 1, "ranSeconds": 2.5, "node": "node-a", "attempt": 5},
            "restarts": {"lastHour": 5, "ceiling": 6, "failed": 9, "moved": 1},
            **fields,
        },
    )


def a_node(name: str, reserved: float, count: int, **fields: Any) -> Object:
    vcpu = {"total": 4, "cap": 4, "reserved": reserved, "free": 4 - reserved}
    spec = {"pool": "local", **fields.pop("spec", {})}
    jobs = [f"app-{number}/primary/web" for number in range(count)]
    defaults = {"phase": "running", "zone": f"zone-{name[-1]}", "capacity": {"vcpu": vcpu}, "jobs": jobs}
    message = f"is connected, {reserved:g} of 4 vCPU claimed, {count} job{'s' * (count != 1)}"
    return an_object(
        "node", name, fields.pop("ready", ("True", "Connected", message)), spec=spec, **{**defaults, **fields}
    )


ONE_JOB = {"jobs": [{"jobName": "report", "command": ["true"]}]}


def a_bundle(name: str, ready: tuple[str, str, str], *, replicas: int = 1, **status: Any) -> Object:
    policy = {"resiliencePolicy": {"sameNode": "forbid"}} if replicas == 2 else {}
    fields = {"age": 36, "state": "live", "replicaCount": replicas, **status}
    return an_object("bundle", name, ready, spec={"pool": "local", **ONE_JOB, **policy}, **fields)


def a_pool() -> Object:
    tier = {"name": "local", "kind": "local-servers", "scaleOut": "fixed", "packingStrategy": "spread"}
    tiers = [{"name": "local", "nodes": 3, "freeCapacity": 8.0}]
    ready = ("True", "HasCapacity", "3 nodes, 4 of 12 vCPU claimed, 1 job waiting")
    return an_object("pool", "local", ready, age=41, spec={"tiers": [tier]}, nodeCount=3, tiers=tiers)


def the_demo() -> dict[str, list[Object]]:
    """Return the demo's objects, keyed by plural kind name."""
    restarted = {"attempt": 3, "restarts": {"lastHour": 2, "ceiling": 6, "failed": 2}}
    manual = {"startMode": "manual"}
    message = "is stopped: run `rmctl start standby/primary/report` to start it"
    dormant = a_job("standby/primary/report", ("True", "Dormant", message), spec=manual, age=15, phase="dormant")
    standby = a_bundle("standby", ("True", "Dormant", message), age=15)
    standby["spec"]["jobs"] = [entry | manual for entry in standby["spec"]["jobs"]]
    return {
        "pools": [a_pool()],
        "spare-pools": [],
        "nodes": [a_node("node-b", 1.5, 2), a_node("node-a", 1, 2), a_node("node-c", 1.5, 2)],
        "bundles": [
            a_bundle(
                "channel", ("True", "AllRunning", "4 of 4 jobs running; primary zone-b, backup zone-c"), replicas=2
            ),
            a_bundle("flaky", ("True", "AllRunning", "1 of 1 job running; 2 restarts in the last hour"), age=33),
            a_bundle("hello", ("True", "AllRunning", "1 of 1 job running"), age=38),
            standby,
            a_bundle("ultra-hd", ("False", "NoFit", "0 of 1 job running, 1 waiting"), age=16),
        ],
        "jobs": [
            a_running_job("channel/backup/encode", "node-c", 4188),
            a_running_job("channel/backup/origin", "node-c", 4190, "8201/tcp"),
            a_running_job("channel/primary/encode", "node-b", 4181),
            a_running_job("channel/primary/origin", "node-b", 4183, "8201/tcp"),
            a_running_job("flaky/primary/worker", "node-a", 4231, **restarted),
            a_running_job("hello/primary/web", "node-a", 4170, "8101/tcp"),
            dormant,
            a_waiting_job("ultra-hd/primary/encode"),
        ],
        "interruptions": [],
        "drains": [],
        "migrations": [],
        "templates": [],
        "reservations": [],
        "schedules": [],
        "webhooks": [],
        "alerts": [],
        "volumes": [],
        "edges": [],
        "addresses": [],
        "routes": [],
        "node-services": [],
    }


def all_kinds(*others: dict[str, Any]) -> Response:
    """Return the discovery response for the built-in kinds plus `others`."""
    built_in = [
        {"name": kind.plural, "singularName": kind.name, "shortNames": list(kind.short), "namespaced": kind.namespaced}
        for kind in KINDS
    ]
    return Response({"resources": [*built_in, *others]})
