"""Gives a job's steps their nodes and GPUs, and makes a step wait while others hold what it needs."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence

from rmctl.cli.slurm.channel import Message

COUNTED = ("cpus", "memory")


class StepClaim:
    """One step's demand, which `layout.demand_of` describes, and what it has been granted.

    `notify` receives `{"waiting": STEPS}` if the step has to wait, and then the grant.
    """

    def __init__(self, demand: Message, notify: Callable[[Message], None]) -> None:
        self.demand = demand
        self.notify = notify
        self.step: int | None = None
        self.shares: dict[int, Message] = {}
        """By node, like a share of the demand, except that `gpus` lists positions among the job's GPUs."""


class Ledger:
    """Every method is thread-safe. Waiting steps are served in order of arrival, skipping those that do not fit."""

    def __init__(self) -> None:
        self._claims: list[StepClaim] = []
        self._next_step = 0
        self._lock = threading.Lock()

    def add(self, claim: StepClaim) -> None:
        with self._lock:
            self._claims.append(claim)
            if not self._try_to_grant(claim):
                claim.notify({"waiting": [other.step for other in self._rivals(claim)]})

    def remove(self, claim: StepClaim) -> None:
        with self._lock:
            self._claims.remove(claim)
            for waiting in [other for other in self._claims if not other.shares]:
                self._try_to_grant(waiting)

    def take_number(self) -> int:
        """Number a step of an older `srun`, which chooses its nodes itself."""
        with self._lock:
            self._next_step += 1
            return self._next_step - 1

    @property
    def next_step(self) -> int:
        return self._next_step

    def _try_to_grant(self, claim: StepClaim) -> bool:
        demand, rivals = claim.demand, self._rivals(claim)
        held = {node: [each.shares[node] for each in rivals if node in each.shares] for node in demand["candidates"]}
        fitting = [node for node in held if _fits(demand, held[node])]
        if len(fitting) < len(demand["shares"]) or not set(demand["required"]) <= set(fitting):
            return False
        fitting.sort(key=lambda node: (node not in demand["required"], sum(share["tasks"] for share in held[node])))
        for node, share in zip(sorted(fitting[: len(demand["shares"])]), demand["shares"], strict=True):
            claim.shares[node] = share | {"gpus": _free_gpus(demand, held[node])[: share["gpus"]]}
        if not demand["is_shell"]:
            claim.step, self._next_step = self._next_step, self._next_step + 1
        gpus = [share["gpus"] for share in claim.shares.values()]
        claim.notify({"step": claim.step, "nodes": list(claim.shares), "gpus": gpus})
        return True

    def _rivals(self, claim: StepClaim) -> list[StepClaim]:
        """Return the running steps that this one cannot share with. It would wait forever for those that started it."""
        if claim.demand["overlaps"]:
            return []
        running = {other.step: other for other in self._claims if other.step is not None}
        ancestor = running.pop(claim.demand["parent"], None)
        while ancestor is not None:
            ancestor = running.pop(ancestor.demand["parent"], None)
        return [other for other in running.values() if not other.demand["overlaps"]]


def _fits(demand: Message, held: Sequence[Message]) -> bool:
    """Judge by the first share, which is the largest."""
    share, capacity = demand["shares"][0], demand["capacity"]
    is_counted_free = all(share[name] + sum(each[name] for each in held) <= capacity[name] for name in COUNTED)
    return is_counted_free and share["gpus"] <= len(_free_gpus(demand, held))


def _free_gpus(demand: Message, held: Sequence[Message]) -> list[int]:
    taken = {gpu for share in held for gpu in share["gpus"]}
    return [gpu for gpu in range(demand["capacity"]["gpus"]) if gpu not in taken]
