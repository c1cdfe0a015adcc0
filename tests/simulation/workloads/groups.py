"""The groups of features from which the `everything` profile draws, and the count of the pairs that have met.

A trait or an action joins its group by registering itself in the group's module. A new group adds itself to `GROUPS`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import combinations
from random import Random
from types import ModuleType
from typing import Any

from tests.simulation.batch import batch_features
from tests.simulation.batch.batch_mix import LAWS as BATCH_LAWS
from tests.simulation.batch.queue_laws import QueueLaws
from tests.simulation.capacity import preemption_features, reservation_features
from tests.simulation.capacity.booking_end_laws import BookingEndLaws
from tests.simulation.capacity.node_selectors import SelectorLaws
from tests.simulation.capacity.preemption_laws import MakingWayLaws, PreemptionLaws
from tests.simulation.capacity.reservation_laws import ReservationLaws
from tests.simulation.clouds import cloud_features, spare_features, supply_features
from tests.simulation.clouds.cloud_mix import CloudMix
from tests.simulation.clouds.launch_laws import LaunchLaws
from tests.simulation.disruptions import handover_features, protection_features
from tests.simulation.disruptions.stop_laws import StopLaws
from tests.simulation.disruptions.stop_order_laws import StopOrderLaws
from tests.simulation.health.advice_laws import AdviceLaws
from tests.simulation.health.truth_laws import TruthLaws
from tests.simulation.jobs import end_time_features
from tests.simulation.jobs.end_time_laws import EndTimeLaws
from tests.simulation.jobs.retry_laws import RetryLaws
from tests.simulation.lab import charge_mix, lab_mix
from tests.simulation.lab.path_laws import PathLaws
from tests.simulation.laws import Laws
from tests.simulation.planning import improvement_mix
from tests.simulation.planning.improvement_laws import ImprovementLaws
from tests.simulation.profiles import PROVIDER_FAILURES, Profile, a_fast_cloud
from tests.simulation.rollouts import advice_features, rollout_features
from tests.simulation.rollouts.turn_laws import TurnLaws
from tests.simulation.rollouts.waiting_change_laws import WaitingChangeLaws
from tests.simulation.storage import backup_features, pruning_features, volume_mix
from tests.simulation.storage.replica_laws import PrivateNetworkLaws
from tests.simulation.traffic import traffic_mix
from tests.simulation.traffic.failover_laws import FailoverLaws
from tests.simulation.traffic.request_laws import RequestLaws
from tests.simulation.traffic.serving_laws import ServingLaws
from tests.simulation.traffic.traffic_laws import TrafficLaws
from tests.simulation.workloads import common_features, features
from tests.simulation.workloads.features import Feature, Step
from tests.simulation.workloads.mix import Mix

SIZES = (3, 4, 5, 5, 5)
"""How many groups a seed draws."""
MIN_MEETINGS_PER_1000 = 20
COMMON_LAWS: tuple[type[Laws], ...] = (
    StopLaws,
    TurnLaws,
    StopOrderLaws,
    ServingLaws,
    EndTimeLaws,
    TruthLaws,
    AdviceLaws,
    SelectorLaws,
    RetryLaws,
    WaitingChangeLaws,
)


@dataclass(frozen=True)
class Group:
    name: str
    evidence: tuple[str, ...]
    """Prefixes of the names in `World.counts` that show that the group has taken effect in a run."""
    traits: Sequence[Feature] = ()
    actions: Sequence[Feature] = ()
    """A run performs at least one of them."""
    core: tuple[str, ...] = ()
    """The traits that a run with this group always has. Without the group, it never has them."""
    opening: Step | None = None
    """Runs once the bundle has started, before the actions."""
    mix: type[Mix] = Mix
    """The class whose methods the group's features need."""
    laws: tuple[type[Laws], ...] = ()
    settings: Mapping[str, Any] = field(default_factory=dict)
    """The fields of the profile to change. A later group overrides an earlier one."""
    excluded: tuple[str, ...] = ()
    """Traits and actions that would keep the group from taking effect, or that its invariants do not model."""


def _own(registered: Sequence[Feature], *modules: ModuleType) -> list[Feature]:
    """Leave out the features that a module has taken over from `mixed` or from another workload."""
    return [feature for feature in registered if feature.apply.__module__ in {module.__name__ for module in modules}]


def _sometimes(step: Step) -> Step:
    """Many of a group's actions are faults that need not have an effect, so half of its runs begin with `step`."""

    def opening(mix: Mix) -> None:
        if mix.pick(True, False):
            step(mix)
            mix.world.scheduler.sleep(2.0)

    return opening


_TRAFFIC: dict[str, Any] = {
    "traits": [trait for trait in _own(traffic_mix.TRAITS, traffic_mix) if trait.name != "count"],
    "mix": traffic_mix.TrafficMix,
    "laws": (FailoverLaws, TrafficLaws, RequestLaws),
    "settings": {"traffic": True},
}
_TRAFFIC_ACTIONS = _own(traffic_mix.ACTIONS, traffic_mix)
_VOLUMES: dict[str, Any] = {
    "mix": volume_mix.VolumeMix,
    "laws": (PrivateNetworkLaws,),
    "settings": {"volumes": True},
}
_CLOUD = {"cloud": a_fast_cloud, "nodes": 2, "capacity_milli": 2000, "settle_seconds": 1200.0}
_CLOUD_TRAITS = _own(cloud_features.TRAITS, cloud_features, supply_features)
_BATCH_MODULES = batch_features.MODULES[1:]

GROUPS = (
    Group(
        "rollouts",
        ("releases",),
        [*(trait for trait in features.TRAITS if trait.name != "backup"), *rollout_features.TRAITS],
        [*(action for action in features.ACTIONS if action not in common_features.ACTIONS), *rollout_features.ACTIONS],
        opening=_sometimes(features.good_update),
    ),
    Group("handover", ("handovers",), handover_features.TRAITS, handover_features.ACTIONS, core=("handover",)),
    Group(
        "volumes",
        ("volume operations",),
        [*volume_mix.TRAITS, *backup_features.TRAITS],
        [action for action in volume_mix.ACTIONS if "backups" not in action.requires],
        opening=volume_mix.move,
        **_VOLUMES,
    ),
    Group(
        "backups",
        ("backups",),
        [*volume_mix.TRAITS, *backup_features.TRAITS],
        [*(action for action in volume_mix.ACTIONS if "backups" in action.requires), *backup_features.ACTIONS],
        core=("persistent", "backups"),
        opening=backup_features.back_up_in_the_end,
        **_VOLUMES,
    ),
    Group(
        "planner",
        tuple(f"{reason} actions" for reason in improvement_mix.REASONS),
        [*_CLOUD_TRAITS, *_own(improvement_mix.TRAITS, improvement_mix)],
        _own(improvement_mix.ACTIONS, improvement_mix),
        core=("busy_machines", "movable_web"),
        opening=improvement_mix.outdate_every_tier,
        mix=improvement_mix.ImprovementMix,
        laws=(ImprovementLaws,),
        settings={**_CLOUD, "improvement": True},
        excluded=(*PROVIDER_FAILURES, "final_drain", "cron", "any_zone"),
    ),
    Group(
        "clouds",
        ("instances booted",),
        _CLOUD_TRAITS,
        _own(cloud_features.ACTIONS, cloud_features),
        mix=CloudMix,
        settings=_CLOUD,
    ),
    Group(
        "spares",
        ("spares taken",),
        [*_CLOUD_TRAITS, *spare_features.TRAITS],
        spare_features.ACTIONS,
        core=("two_spares",),
        mix=CloudMix,
        laws=(LaunchLaws,),
        settings=_CLOUD,
        excluded=("spares",),
    ),
    Group(
        "failover",
        ("switches as",),
        actions=[action for action in _TRAFFIC_ACTIONS if "edge" not in action.requires],
        core=("backup", "failover"),
        opening=_sometimes(traffic_mix.switch),
        **_TRAFFIC,
    ),
    Group(
        "routes",
        ("changes of backends",),
        actions=[action for action in _TRAFFIC_ACTIONS if "edge" in action.requires],
        core=("edge",),
        **_TRAFFIC,
    ),
    Group(
        "protection",
        ("checks of protected jobs",),
        actions=protection_features.ACTIONS,
        opening=protection_features.protect_something,
    ),
    Group("end_times", ("ends",), end_time_features.TRAITS, end_time_features.ACTIONS, core=("end_time",)),
    Group(
        "batch_work",
        ("finite starts",),
        _own(batch_features.TRAITS, *_BATCH_MODULES),
        _own(batch_features.ACTIONS, *_BATCH_MODULES),
        core=("time_limit",),
        laws=BATCH_LAWS,
    ),
    Group(
        "members",
        ("personal starts",),
        lab_mix.TRAITS,
        _own(lab_mix.ACTIONS, lab_mix),
        opening=lab_mix.submit_as_member,
        mix=charge_mix.ChargeMix,
        laws=(*lab_mix.LAB_LAWS, charge_mix.ChargeLaws, PathLaws),
        settings={"lab": True, "nodes": 4},
        excluded=("node_service",),
    ),
    Group(
        "preemption",
        ("preemptions",),
        preemption_features.TRAITS,
        preemption_features.ACTIONS,
        core=("backfill",),
        opening=preemption_features.fill_the_fleet,
        laws=(PreemptionLaws, MakingWayLaws, QueueLaws),
    ),
    Group(
        "previews",
        ("predicted",),
        opening=lambda mix: mix.finales.append(partial(common_features.calm_down, mix)),
        settings={"predictions": True},
        excluded=("cron", "final_drain", *PROVIDER_FAILURES),
    ),
    Group("advice", ("undos as advised",), actions=advice_features.ACTIONS, excluded=("undo_on_failure",)),
    Group("pruning", ("prunes", "refused prunes"), actions=pruning_features.ACTIONS),
    Group("servers", ("commits by another server",), settings={"servers": 2, "hangs": 0.7}),
    Group(
        "reservations",
        ("bookings",),
        preemption_features.TRAITS,
        reservation_features.ACTIONS,
        core=("backfill",),
        opening=reservation_features.reserve_and_submit,
        laws=(ReservationLaws, PreemptionLaws, BookingEndLaws),
    ),
)
CONFLICTS = (
    ("handover", "overlap"),
    ("handover", "volume"),
    ("count", "job_address"),
    ("backup", "node_service"),
    ("backup", "array"),
    ("final_drain", "final_failover"),
    *(("private", other) for other in ("overlap", "handover", "gang", "array")),
    *(("neighbors", other) for other in ("backup", "private", "final_drain")),
)
"""Pairs of traits that admission refuses or that cannot be scheduled, besides those that the traits exclude."""


def draw(seed: int) -> tuple[Group, ...]:
    """The groups come from a stream of their own, because they decide the profile by which the run is set up."""
    random = Random(f"groups {seed}")
    drawn = random.sample(range(len(GROUPS)), random.choice(SIZES))
    return tuple(GROUPS[index] for index in sorted(drawn))


def draw_for(profile: Profile, seed: int) -> tuple[Group, ...]:
    if profile.combines_groups:
        return draw(seed)
    random = Random(f"groups {seed}")
    known = (group for group in GROUPS if group.name != "spares" or group.name in profile.groups)
    return tuple(group for group in known if random.random() < profile.groups.get(group.name, 0.0))


def named(names: Collection[str]) -> tuple[Group, ...]:
    return tuple(group for group in GROUPS if group.name in names)


def adjust(profile: Profile, groups: Sequence[Group]) -> Profile:
    for group in groups:
        profile = replace(profile, **group.settings, excluded=(*profile.excluded, *group.excluded))
    return profile


def laws_of(profile: Profile, groups: Sequence[Group]) -> tuple[type[Laws], ...]:
    common = COMMON_LAWS if profile.combines_groups else (StopLaws,)
    return tuple(dict.fromkeys((*common, *(laws for group in groups for laws in group.laws))))


def pairs_met(counts: Mapping[str, int]) -> Iterator[tuple[str, str]]:
    """Yield the pairs of groups that have both taken effect in a run, whether or not the run has drawn them."""
    happened = [name for name, count in counts.items() if count]
    met = [group.name for group in GROUPS if any(name.startswith(group.evidence) for name in happened)]
    return combinations(met, 2)


def describe_pairs(pairs: Counter[tuple[str, str]]) -> str:
    every = sorted(combinations((group.name for group in GROUPS), 2), key=lambda pair: pairs[pair])
    enough = sum(pairs[pair] >= MIN_MEETINGS_PER_1000 for pair in every)
    rarest = ", ".join(f"{first} with {second} {pairs[first, second]}" for first, second in every[:10])
    return f"{enough} of {len(every)} pairs of groups met at least {MIN_MEETINGS_PER_1000} times; the rarest: {rarest}"
