"""Updates whose jobs depend on each other's claims, for the `rollouts` group."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.simulation.workloads.features import Feature, register

if TYPE_CHECKING:
    from tests.simulation.workloads.mix import Mix

TRAITS: list[Feature] = []
ACTIONS: list[Feature] = []
NEIGHBORS = {"left": "8710/tcp", "right": "8711/tcp"}


@register(TRAITS, 0.4)
def neighbors(mix: Mix) -> None:
    """Two entries with fixed ports on the same node."""
    for name, port in NEIGHBORS.items():
        entry = mix.add_entry(name, node=f"node-{'abcd'[mix.world.profile.nodes - 1]}", parameters={})
        entry["requirements"] |= {"requiredCapacity": 0.25, "requiredHostPorts": [port]}


@register(ACTIONS, 30, requires=("neighbors",))
def swap_claims(mix: Mix) -> None:
    """Each job can start only once the other has stopped."""
    left, right = (entry for entry in mix.bundle["jobs"] if entry["jobName"] in NEIGHBORS)
    left["requirements"], right["requirements"] = right["requirements"], left["requirements"]
    mix.apply()
