"""Wire objects for moves in progress: a drain, an interruption, migrations in every phase, and their jobs."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

from tests.support.cli_objects import Object, a_condition, a_running_job, ago, an_object

ORDER = ("pending", "placing", "preparing", "stoppingSource", "startingTarget", "done")
PHASE_SECONDS = 2.0
LIMITS = {"placing": 30, "preparing": 600, "stoppingSource": 45, "startingTarget": 120}
FINAL_PHASES = ("done", "aborted", "lost")
PHASE_MESSAGES = {
    "pending": "is waiting for its turn",
    "placing": "is looking for a target node",
    "preparing": "is preparing the new instance on node-b",
    "stoppingSource": "is stopping the old instance on node-a",
    "startingTarget": "is starting the new instance on node-b",
    "done": "is running on node-b",
    "aborted": "was aborted",
    "lost": "lost both instances and is restarting",
}


def phases(names: tuple[str, ...], since: float) -> list[Object]:
    """Build a phase history in which each phase took two seconds, and the last began `since` seconds ago."""
    begun = [since + PHASE_SECONDS * (len(names) - 1 - number) for number in range(len(names))]
    history = []
    for name, (at, until) in zip(names, pairwise([*begun, None]), strict=True):
        limit = {"deadline": ago(at - LIMITS[name])} if name in LIMITS else {}
        end = {} if until is None and name not in FINAL_PHASES else {"endedAt": ago(at if until is None else until)}
        history.append({"name": name, "startedAt": ago(at), **end, **limit})
    return history


def a_migration(
    name: str, job: str, *names: str, spec: Object | None = None, since: float = 3, reason: str = "", **status: Any
) -> Object:
    """`names` are the phases so far."""
    phase = names[-1]
    past = phase in ("stoppingSource", "startingTarget")
    message = PHASE_MESSAGES[phase]
    ready = ("True" if phase == "done" else "False", phase[0].upper() + phase[1:], message)
    abortable = (
        ("False", "Finished") if phase in FINAL_PHASES else ("False", "PastPointOfNoReturn") if past else ("True", "X")
    )
    nodes = {"sourceNode": "node-a", "sourceKey": "primary"}
    target = {"targetNode": "node-b", "targetKey": f"primary@{name}"} if len(names) > 2 else {}
    return an_object(
        "migration",
        name,
        ready,
        spec={"job": job, **(spec or {})},
        conditions=(a_condition("Abortable", *abortable),),
        phase=phase,
        strategy="stopThenStart",
        phases=phases(names, since),
        reason=reason,
        **nodes,
        **target,
        **({"outcome": phase} if phase in FINAL_PHASES else {}),
        **status,
    )


def a_moving_job(name: str, migration: str, *names: str, reason: str = "") -> Object:
    target = "node-b" if len(names) > 2 else None
    move = {
        "migration": migration,
        "strategy": "stopThenStart",
        "number": 1,
        "steps": [{key: phase[key] for key in phase.keys() - {"endedAt"}} for phase in phases(names, 3)],
        "sourceNode": "node-a",
        "targetNode": target,
        "reason": reason,
    }
    job = a_running_job(name, "node-a", 4181, migration=migration, move=move)
    to = f" to {target}" if target else ""
    job["status"]["conditions"] = [
        a_condition("Ready", "True", "Moving", f"is running on node-a, and is moving{to}"),
        a_condition("Moving", "True", "Migrating", f"is moving{to}, in phase {names[-1]} of migration/{migration}"),
    ]
    return job


def a_drain(node: str, ready: tuple[str, str, str], *jobs: tuple[str, str, str], **status: Any) -> Object:
    """Each item in `jobs` is a name, a state and a reason."""
    entries = [{"jobId": job, "project": "default", "status": state, "reason": why} for job, state, why in jobs]
    left = [state for _, state, _ in jobs if state in ("migrated", "moved")]
    counts = {"total": len(jobs), "moved": len(left), "stuck": [state for _, state, _ in jobs].count("stuck")}
    defaults = {"phase": ready[1].lower(), "started": ago(21), "endsAt": ago(-39), "jobs": entries, "counts": counts}
    return an_object(
        "drain", node, ready, spec={"node": node, "reason": "new disk"}, nodeId=node, **{**defaults, **status}
    )


def an_interruption(node: str, ready: tuple[str, str, str], **status: Any) -> Object:
    """`status` overrides the default status fields."""
    interruption = an_object(
        "interruption", node, ready, spec={"node": node, "kind": "spot-interruption", "source": "agent"}
    )
    interruption["status"] |= {
        "nodeId": node,
        "kind": "spot-interruption",
        "deadline": ago(-69),
        "noticedAt": ago(51),
        "lapsesAt": ago(-369),
        "drain": {"name": node, "phase": "migrating"},
        **status,
    }
    return interruption


def moves_in_progress() -> dict[str, list[Object]]:
    """node-a is draining before a reclaim. One job has moved, one is moving, one is waiting and one is stuck."""
    no_fit = "is waiting for a node: no node fits (3 nodes): 2 × fits: 1 of 3 vCPU free"
    return {
        "interruptions": [an_interruption("node-a", ("False", "Draining", "3 jobs left on node-a"))],
        "drains": [
            a_drain(
                "node-a",
                ("False", "Waiting", "is waiting for big/primary/app"),
                ("big/primary/app", "stuck", no_fit),
                ("hello/primary/web", "migrating", "is preparing the new instance on node-b"),
                ("music/primary/web", "migrating", "is waiting for its turn"),
                ("news/primary/web", "migrated", "is running on node-c"),
                force=True,
            )
        ],
        "migrations": [
            a_migration("0badcafe", "big/primary/app", "pending", "placing", reason=no_fit),
            a_migration("3f9c1e2a", "hello/primary/web", "pending", "placing", "preparing"),
            a_migration("b81d07c4", "news/primary/web", *ORDER),
        ],
        "jobs": [
            a_moving_job("big/primary/app", "0badcafe", "pending", "placing", reason=no_fit),
            a_moving_job("hello/primary/web", "3f9c1e2a", "pending", "placing", "preparing"),
        ],
    }
