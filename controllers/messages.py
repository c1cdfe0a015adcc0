"""Wording that the conditions of several kinds share: counts, and the commands that help."""

from __future__ import annotations


def counted(number: int, noun: str) -> str:
    """`1 job`, `2 jobs`."""
    return f"{number} {noun}" + "s" * (number != 1)


def missing_pool(pool: str, kind: str) -> str:
    """`kind` is the kind of the resource that names the pool."""
    return f"pool {pool} does not exist; create it, or name another pool in the {kind}"


def dormant(job: str) -> str:
    """Why a job or a bundle has no instance, and the command that starts it. `job` is a job's name for people."""
    return f"is stopped: `rmctl start {job}` starts it"


def fix_and_restart(problem: str, owner: str) -> str:
    """A problem that rmctl does not retry, and the way to start again. `owner` is the bundle, as `bundle/site`."""
    return f"{problem}. Fix the cause, then re-apply the {owner.partition('/')[0]} or run `rmctl restart {owner}`"


def give_up_node(node: str) -> str:
    """The command for a node that will not return."""
    return f"`rmctl node lost {node}`"


def missing_secret(field: str, secret: str, key: str) -> str:
    return f"{field}: secret {secret} has no key {key}; set it with `rmctl secret set {secret} {key}`"


def refused_start(reason: str) -> str:
    """Why the placer avoids a node whose agent refused to start the job."""
    return f"refused the start: {reason}"
