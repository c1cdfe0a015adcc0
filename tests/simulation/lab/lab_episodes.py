"""Episodes in which members meet the pool's limits, or try to get around them."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from tests.simulation.lab import lab_mix

if TYPE_CHECKING:
    from tests.simulation.workloads.everything_mix import EverythingMix


def repeated_attempts(mix: EverythingMix) -> None:
    """The pool has a maximum time, which a member's crashes, restarts, edits or retries must not get around."""
    mix.pool["queue"] |= {"maxTimeSeconds": 30, "projects": {}}
    mix.openings.append(partial(lab_mix.compete_for_turns, mix))


def stuck_start(mix: EverythingMix) -> None:
    """The pool has a maximum time, which a member's job that is placed but never starts must not get around."""
    mix.pool["queue"] |= {"maxTimeSeconds": 30, "projects": {}}
    mix.openings.append(partial(lab_mix.hold_without_starting, mix))


def cancelled_dependent(mix: EverythingMix) -> None:
    """A job that is cancelled after its dependency has failed must not start when that dependency is requeued."""
    mix.openings.append(partial(lab_mix.cancel_failed_dependent, mix))


def gpu_charges(mix: EverythingMix) -> None:
    """The members have a limit on GPUs, and ask for shares of them and for whole nodes."""
    mix.limit_gpus()


def missing_paths(mix: EverythingMix) -> None:
    """A member's job, gang or array needs a directory that only one owner node has, or neither."""
    mix.world.mounts["/data/"] = mix.pick(set(), {"node-a"}, {"node-b"})

    def opening() -> None:
        shape = mix.pick({}, {"gang": True, "count": 2}, {"tasks": {"total": 2}})
        requirements = {"requiredCapacity": 0.5, "onRuntimeFailure": "drop", "essential": False}
        script = {"exits": 2, "code": 0, "seconds": 2, "fails": -1}
        entry = mix.entry("reader", requiredPaths=["/data/"], requirements=requirements, parameters=script, **shape)
        mix.submit("user--ben", entry)

    mix.openings.append(opening)
