"""The `everything` workload: one bundle with the traits of a few groups, and at least one action from each group."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from types import SimpleNamespace
from typing import TYPE_CHECKING

from rmctl.api.http.write_rules.references import References
from rmctl.controllers.admission.bundle import validate_bundle
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.validation import FieldError
from tests.simulation.rollouts.advice_mix import TEMPLATE
from tests.simulation.workloads import common_features, episodes
from tests.simulation.workloads.features import Feature
from tests.simulation.workloads.groups import CONFLICTS, GROUPS, Group
from tests.simulation.workloads.mix import BUNDLE, Mix

if TYPE_CHECKING:
    from tests.simulation.world import World

STARTUP_CHECKS = 12
OPTIONAL_SHARE = 0.6
"""Scales the probability of each optional trait, which keeps a run with five groups small."""


def mix_of(groups: Sequence[Group]) -> type[Mix]:
    """Combine the groups' workload classes, which all extend `Mix` through `super()`."""
    needed = dict.fromkeys(group.mix for group in groups)
    bases = [mix for mix in needed if not any(other is not mix and issubclass(other, mix) for other in needed)]
    return type("CombinedMix", (EverythingMix, *bases), {})


class EverythingMix(Mix):
    def __init__(self, world: World) -> None:
        actions = (*common_features.ACTIONS, *(action for group in world.groups for action in group.actions))
        self.features = SimpleNamespace(TRAITS=_traits_of(world.groups), ACTIONS=_unique(actions))
        self.template: Document | None = None
        self._is_admitted = False
        self.openings: list[Callable[[], None]] = []
        """Run in turn once the bundle has started, after the groups' own."""
        super().__init__(world)
        for trait in episodes.EPISODES if world.profile.combines_groups else ():
            if trait.fits(self.traits) and self._selects(trait):
                self.traits.add(trait.name)
                self.use(trait)
        self.planned = super().draw_actions()
        """Drawn with the traits, so that a seed's scenario can be read without running it."""
        for group in world.groups:
            self.planned += self.draw_from(group.actions, 1)
        world.random.shuffle(self.planned)

    def run(self) -> None:
        if self.template is not None:
            self.apply_manifest(TEMPLATE, self.template)
        super().run()

    def await_startup(self) -> None:
        super().await_startup()
        for _ in range(STARTUP_CHECKS):
            if any(process.is_ready for process in self.world.processes() if process.command.spec.entry == "web"):
                break
            self.world.scheduler.sleep(2.0)
        for group in self.world.groups:
            self.world.counts[f"with the group {group.name}"] += 1
            if group.opening is not None:
                group.opening(self)
        for opening in self.openings:
            opening()

    def apply(self) -> None:
        if not self._is_admitted:
            self._check_admission()
            self._is_admitted = True
        super().apply()

    def _check_admission(self) -> None:
        """The workload writes to the store, so this keeps its traits to the combinations that a user could apply."""
        with self.world.committed() as tx:
            verdicts = validate_bundle(BUNDLE, BundleSpec.model_validate(self.bundle), References(tx))
        if errors := [verdict for verdict in verdicts if isinstance(verdict, FieldError)]:
            self.world.fail(f"admission refuses the traits {sorted(self.traits)}: {errors}")

    def cut_off(self, node: str, seconds: float, act: Callable[[], object]) -> None:
        """Act once the node has been unreachable for this long, and reconnect it soon afterwards."""
        world = self.world
        link = world.node(node).link
        link.cut()
        world.disturb()
        world.scheduler.sleep(seconds)
        act()
        world.scheduler.sleep(8.0)
        link.restore()
        world.disturb()

    def draw_actions(self) -> list[Feature]:
        return self.planned

    def draw_from(self, actions: Sequence[Feature], count: int) -> list[Feature]:
        return super().draw_from([each for each in actions if each.name not in self.world.profile.excluded], count)


def _traits_of(groups: Sequence[Group]) -> list[Feature]:
    """Return the traits in the order in which they are drawn. An optional trait yields to a core trait."""
    core = {name for group in groups for name in group.core}
    reserved = {name for group in GROUPS for name in group.core} - core - {"persistent"}
    traits = _unique((*common_features.TRAITS, *(trait for group in groups for trait in group.traits)))
    conflicts = {frozenset(pair) for pair in CONFLICTS}
    conflicts |= {frozenset((trait.name, other)) for trait in traits for other in trait.excludes}
    drawn = []
    for trait in traits:
        rivals = {other.name for other in traits if frozenset((trait.name, other.name)) in conflicts}
        if trait.name in core:
            drawn.append(replace(trait, weight=1.0))
        elif trait.name not in reserved and rivals.isdisjoint(core):
            weight = trait.weight if trait.weight == 1 else trait.weight * OPTIONAL_SHARE
            drawn.append(replace(trait, weight=weight, excludes=tuple(rivals)))
    return drawn


def _unique(features: Iterable[Feature]) -> list[Feature]:
    return list({feature.apply: feature for feature in features}.values())
