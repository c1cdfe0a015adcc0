"""Jobs with `after`, for the `batch` profile."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.simulation.workloads.features import Feature, register

if TYPE_CHECKING:
    from tests.simulation.workloads.mix import Mix

TRAITS: list[Feature] = []
ACTIONS: list[Feature] = []


@register(TRAITS, 0.3)
def schema_migration(mix: Mix) -> None:
    """Each version of `web` waits for a job that may fail."""
    entry = mix.add_entry(
        "schema", runToCompletion=True, parameters={"exits": mix.pick(1, 5), "code": mix.pick(0, 0, 1)}
    )
    entry["requirements"]["onRuntimeFailure"] = "drop"
    mix.web["after"] = {"schema": "completed"}
    mix.updated.append(entry)


@register(TRAITS, 0.3)
def follower(mix: Mix) -> None:
    """A service that is updated after all jobs of `web`."""
    mix.updated.append(mix.add_entry("follower", after={"web": "ready"}, parameters={}))


@register(TRAITS, 0.5, requires=("schema_migration",))
def cleanup(mix: Mix) -> None:
    entry = mix.add_entry(
        "cleanup", after={"schema": "ended"}, runToCompletion=True, parameters={"exits": 2, "code": 0}
    )
    mix.updated.append(entry)
