"""The fleet page's table of what the loss of each node would do."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from rmctl.api.http.pages.render import page_url
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.messages import counted
from rmctl.controllers.planning.survival import Case, Outcome, SurvivalCheck
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.records.messages import abridged
from rmctl.store.db.transaction import Tx

MIN_ROWS, MAX_ROWS = 10, 50
MAX_CPU_SECONDS = 0.05
MAX_NAMED_NODES = 3


class NodeLoss(NamedTuple):
    node: str
    href: str
    look: str
    verdict: str
    detail: str


class Losses(NamedTuple):
    """`more` counts the nodes that are not listed, because there are too many to check for one page."""

    rows: tuple[NodeLoss, ...] = ()
    more: int = 0


def read_losses(tx: Tx, fleet: Fleet | None, pools: Sequence[str]) -> Losses:
    """Check the nodes that are known to break a promise first, and then the fullest. `fleet` must be a copy."""
    if fleet is None or fleet.scheduling.plugins:
        return Losses()
    reader, deadline = FleetReader(tx, fleet, 0.0), time.thread_time() + MAX_CPU_SECONDS
    cases: list[tuple[bool, int, SurvivalCheck, Case]] = []
    for pool in filter(None, (reader.by_name(Pool, name) for name in pools)):
        check, stored = SurvivalCheck(reader, fleet, pool), reader.survival(pool)
        for rank, case in enumerate(check.node_cases()):
            cases.append((stored is None or case.name not in stored.failing, rank, check, case))
    cases.sort(key=lambda entry: entry[:2])
    outcomes = [check.test(case) for *_, check, case in cases[:MIN_ROWS]]
    outcomes += [check.test(case) for *_, check, case in cases[MIN_ROWS:MAX_ROWS] if time.thread_time() < deadline]
    outcomes.sort(key=lambda outcome: (-outcome.down, -len(outcome.uncovered), outcome.case.name))
    return Losses(tuple(map(_row, outcomes)), len(cases) - len(outcomes))


def _row(outcome: Outcome) -> NodeLoss:
    node, down = outcome.case.subject, outcome.down + len(outcome.uncovered)
    look = "bad" if outcome.down else "unsure" if down else "good"
    verdict = f"{counted(down, 'job')} down" if down else "recovers"
    return NodeLoss(node, page_url("node", node), look, verdict, "; ".join(_details(outcome)) or "it runs no services")


def _details(outcome: Outcome) -> Iterator[str]:
    if outcome.down:
        yield outcome.describe_failure() + ("" if outcome.detail else " for lack of capacity")
    if outcome.uncovered:
        yield f"{counted(len(outcome.uncovered), 'job')} cannot run elsewhere without an operator"
    if outcome.targets:
        nodes = abridged(sorted(set(outcome.targets.values())), MAX_NAMED_NODES)
        yield f"{counted(len(outcome.targets), 'service')} would restart on {nodes}"
