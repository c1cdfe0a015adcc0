"""Model-checks the migration state machine that the job controller uses.

The model has two instances, the commands issued so far, and the server's view of each instance. At any step an agent
may run a delayed command, a process may exit, a deadline may expire, or an operator may abort. The search visits every
reachable state. No state may have duplicate instances or duplicate output, and from every state the job must be able
to recover to a single serving instance.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import NamedTuple

import pytest

from rmctl.controllers.workloads.move_phases import MoveState, commands_for, is_committed, next_phase

FINAL_PHASES = ("done", "aborted", "lost")
STRATEGIES = ("stopThenStart", "overlap", "handover")


class World(NamedTuple):
    phase: str = "preparing"
    source: str = "serves"
    """serves, paused, over"""
    target: str = "none"
    """none, prepared, ready (its process runs), serves (after it took over the output), over"""
    reported_source: str = "serves"
    reported_target: str = "none"
    ordered: frozenset[str] = frozenset()
    done: frozenset[str] = frozenset()
    """Commands that the agents have executed."""
    recovered: bool = False
    """Whether the job was restarted as a third instance."""
    faults: int = 2


def seen(world: World, strategy: str, *, late: bool = False, abort: str = "") -> MoveState:
    target = {"serves": "applied"}.get(world.reported_target, world.reported_target)
    if strategy == "handover" and target == "ready":
        target = "offers"
    if target == "none" and world.ordered:
        target = "ordered"
    return MoveState(world.reported_source == "over", target, "pause" in world.done, late=late, abort=abort)


def agents(world: World) -> Iterator[World]:
    """Yield the states in which an agent has executed one more pending command."""
    for command in sorted(world.ordered - world.done):
        after = world._replace(done=world.done | {command})
        stopped = "stop target" in world.done
        match command:
            case "prepare" if not stopped:
                yield after._replace(target="prepared")
            case "start" if not stopped:
                yield after._replace(target="ready")
            case "begin" if world.target == "prepared":
                yield after._replace(target="ready")
            case "stop target":
                yield after._replace(target="over")
            case "stop source":
                yield after._replace(source="over")
            case "pause" if world.source == "serves" and "resume" not in world.done:
                yield after._replace(source="paused")
            case "apply" if world.target == "ready":
                yield after._replace(target="serves")
            case "resume" if world.source == "paused":
                yield after._replace(source="serves")
            case _:
                yield after


def reports(world: World) -> Iterator[World]:
    yield world._replace(reported_source="over" if world.source == "over" else "serves")
    yield world._replace(reported_target=world.target)


def faults(world: World) -> Iterator[World]:
    if world.faults:
        left = world._replace(faults=world.faults - 1)
        yield left._replace(source="over")
        if world.target not in ("none", "over"):
            yield left._replace(target="over")


def reconciles(world: World, strategy: str, table: Callable = next_phase) -> Iterator[World]:
    """Yield the states after a reconcile: before the deadline, after it, or after an abort request."""
    for late, abort in ((False, ""), (True, ""), (False, "asked")):
        observed = seen(world, strategy, late=late, abort=abort)
        phase, _ = table(strategy, world.phase, observed)
        after = world._replace(phase=phase)
        wanted = commands_for(
            strategy, phase, observed, pause_ordered="pause" in world.ordered, apply_ordered="apply" in world.ordered
        )
        yield after._replace(ordered=world.ordered | wanted)
    begun = world.ordered & {"prepare", "start"}
    both_over = world.reported_source == "over" and (world.reported_target == "over" or not begun)
    if world.phase in FINAL_PHASES and both_over and not world.recovered:
        yield world._replace(recovered=True)


def live(world: World, strategy: str) -> int:
    target = world.target in ("ready", "serves")
    return (world.source != "over") + target + world.recovered


def outputs(world: World) -> int:
    return (world.source == "serves") + (world.target == "serves") + world.recovered


def violation(world: World, strategy: str) -> str:
    if strategy == "stopThenStart" and live(world, strategy) > 1:
        return "two instances run"
    if strategy == "handover" and outputs(world) > 1:
        return "two instances put out"
    if live(world, strategy) > 2:
        return "three instances run"
    if world.phase == "aborted" and "stop source" in world.ordered:
        return "an aborted move has stopped its source"
    return ""


def serves(world: World, strategy: str) -> bool:
    """Whether exactly one instance is left and is serving."""
    target = world.target == "serves" if strategy == "handover" else world.target in ("ready", "serves")
    return live(world, strategy) == 1 and (world.source == "serves" or target or world.recovered)


def search(strategy: str, table: Callable = next_phase) -> tuple[int, set[str]]:
    """Return the number of reachable states, and the violations found."""
    first = World()
    predecessors: dict[World, list[World]] = {first: []}
    todo, problems, good = deque([first]), set(), set()
    while todo:
        world = todo.popleft()
        if problem := violation(world, strategy):
            problems.add(problem)
            continue
        if serves(world, strategy):
            good.add(world)
        benign = [(after, True) for after in (*agents(world), *reports(world), *reconciles(world, strategy, table))]
        for after, helps in (*benign, *((after, False) for after in faults(world))):
            if after not in predecessors:
                predecessors[after] = []
                todo.append(after)
            if helps:
                predecessors[after].append(world)
    reachable, todo = set(good), deque(good)
    while todo:
        for earlier in predecessors[todo.popleft()]:
            if earlier not in reachable:
                reachable.add(earlier)
                todo.append(earlier)
    if any(world not in reachable and not violation(world, strategy) for world in predecessors):
        problems.add("the job never serves again")
    return len(predecessors), problems


@pytest.mark.req("F314", "F315", "F318", "F322", "F323", "F324", "F325", "S10")
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_no_reachable_migration_state_violates_an_invariant(strategy):
    states, problems = search(strategy)
    assert problems == set()
    assert states > 100


def start_before_the_end(strategy, phase, observed):
    """A defect: starts the target in the same reconcile that stops the source."""
    after, reason = next_phase(strategy, phase, observed)
    return ("startingTarget", reason) if after == "stoppingSource" and strategy == "stopThenStart" else (after, reason)


def abort_at_any_time(strategy, phase, observed):
    late = is_committed(strategy, phase) and observed.abort
    return ("aborted", observed.abort) if late else next_phase(strategy, phase, observed)


@pytest.mark.parametrize(
    ("table", "problem"),
    [
        (start_before_the_end, "two instances run"),
        (abort_at_any_time, "an aborted move has stopped its source"),
    ],
)
def test_the_search_detects_a_faulty_transition_table(table, problem):
    assert problem in search("stopThenStart", table)[1]
