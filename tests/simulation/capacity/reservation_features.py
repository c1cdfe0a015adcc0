"""Reservations, their holders and the preemptible jobs around them, for the `reservations` group."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from rmctl.controllers.fleet import drains
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from tests.simulation import stories
from tests.simulation.capacity.booking_end_features import short_booking
from tests.simulation.workloads.features import Feature, register
from tests.support.builders import a_bundle, a_job_entry

if TYPE_CHECKING:
    from tests.simulation.workloads.mix import Mix

ACTIONS: list[Feature] = []
HOLDER, HELD = Ref("bundle", "held", "default"), Ref("reservation", "held", "default")
"""Each member of the reservation is as large as one job, and a node has capacity for only one."""
TEAM = Ref("reservation", "team", "team")
TEAM_WORK = Ref("bundle", "teamwork", "team")
MAX_UNUSED_SECONDS = 8


def reserve_and_submit(mix: Mix) -> None:
    """The reservation, its holder and preemptible work arrive, and then something happens to them."""
    for opening, probability in ((damaged_booking, 0.3), (no_show, 0.3)):
        if mix.world.traits.select(opening.__name__, probability):
            opening(mix)
    steps = mix.pick(_any_order, _any_order, _any_order, _behind_fillers, _preempted_gang)(mix)
    for trait, probability in ((project_holder, 0.4), (dated_drain, 0.3), (extended_booking, 0.15)):
        if mix.world.traits.select(trait.__name__, probability):
            steps.insert(mix.pick(0, len(steps)), partial(trait, mix))
    if mix.world.traits.select("short_booking", 0.3):
        steps.insert(0, partial(short_booking, mix))
    for step in steps:
        step()
        mix.world.scheduler.sleep(mix.pick(0.0, 1.0, 2.0))


def _any_order(mix: Mix) -> list[Callable[[], None]]:
    terms = mix.pick({}, {"preempts": True}, {"preemptible": True})
    steps = _holder_steps(mix, mix.pick(1, 1, 2), mix.pick(0, 0, 12), mix.pick(15, None), terms)
    if mix.pick(True, False):
        steps.append(partial(_submit_fillers, mix))
    mix.world.random.shuffle(steps)
    return [*steps, partial(mix.use, *mix.draw_from(ACTIONS, 1))]


def _behind_fillers(mix: Mix) -> list[Callable[[], None]]:
    terms = {"preempts": mix.pick(True, False)}
    return [partial(_submit_fillers, mix), *_holder_steps(mix, mix.pick(1, 2), 0, None, terms)]


def _preempted_gang(mix: Mix) -> list[Callable[[], None]]:
    size = mix.pick(2, mix.world.profile.nodes)
    return [*_holder_steps(mix, size, 0, None, {"preemptible": True}), partial(urgent_reservation, mix)]


def project_holder(mix: Mix) -> None:
    """Another project's preemptible jobs borrow the reservation, until a job of the holder arrives."""
    entry = _entry(mix, "held", **mix.pick({}, {}, {"reservation": TEAM.name}))
    reserve = partial(_reserve, mix, TEAM, mix.pick(0, 0, 12), mix.pick(25, None), {"forProject": True})
    steps: list[Callable[[], None]] = [reserve, partial(_submit_fillers, mix)]
    mix.world.random.shuffle(steps)
    for step in steps:
        step()
        mix.world.scheduler.sleep(mix.pick(0.0, 3.0))
    stories.write(mix.world, partial(stories.put, TEAM_WORK, a_bundle(entry)))


def damaged_booking(mix: Mix) -> None:
    """The booked node is lost while the others are full and a job is queued. Then the others become free."""
    world, ref = mix.world, Ref("reservation", "confirmed", "default")
    occupants, latecomer = Ref("bundle", "occupants", "default"), Ref("bundle", "latecomer", "default")
    _reserve(mix, ref, mix.pick(0, 0, 40), None, {})
    world.scheduler.sleep(1.0)
    mix.apply_manifest(occupants, a_bundle(_entry(mix, "occupant", count=world.profile.nodes - 1)))
    world.scheduler.sleep(2.0)
    mix.apply_manifest(latecomer, a_bundle(_entry(mix, "latecomer", count=2), priority=mix.pick(0, 100)))
    booked = [world.find_node(claim.node) for claim in world.watcher.allocations.values() if claim.owner == ref]
    for agent in filter(None, booked):  # an instance that is still booting has none
        link = agent.link
        link.cut()
        world.disturb()
        world.scheduler.sleep(world.lost_seconds + 8)
        stories.write(world, partial(stories.delete, occupants))
        world.scheduler.sleep(6.0)
        link.restore()
        world.disturb()
    for done in (occupants, latecomer, ref):
        stories.write(world, partial(stories.delete, done))


def no_show(mix: Mix) -> None:
    """A member's booking has borrowers, and perhaps a job that arrives around the time of its release."""

    def limit_unused_time(tx: Tx) -> None:
        pool = resources.get(tx, Ref("pool", "local"))
        resources.replace(tx, pool, document=pool.document | {"queue": mix.pool["queue"]})

    limits = {"maxDurationSeconds": 60, "horizonSeconds": 60, "maxGpuHours": 1, "maxUnusedSeconds": MAX_UNUSED_SECONDS}
    mix.pool["queue"]["memberReservations"] = limits
    stories.write(mix.world, limit_unused_time)
    _reserve(mix, Ref("reservation", "idle", "user--ana"), 0, 25, {"forProject": True, "sharedWith": ["guest"]})
    _submit_fillers(mix)
    mix.world.scheduler.sleep(mix.pick(3.0, MAX_UNUSED_SECONDS, MAX_UNUSED_SECONDS + 1.0, MAX_UNUSED_SECONDS + 4.0))
    visit = Ref("bundle", "visit", "guest")
    stories.write(mix.world, partial(stories.put, visit, a_bundle(_entry(mix, "visit"))))
    mix.world.scheduler.sleep(mix.pick(3.0, MAX_UNUSED_SECONDS + 4.0))
    stories.write(mix.world, partial(stories.delete, visit))


def _holder_steps(mix: Mix, size: int, delay: int, seconds: int | None, terms: Document) -> list[Callable[[], None]]:
    terms = {**terms, "holder": HOLDER.name, "gang": {"size": size} if size > 1 else None}
    entry = _entry(mix, "held", count=size, migrationStrategy=mix.pick("overlap", "overlap", "stopThenStart"))
    return [partial(_reserve, mix, HELD, delay, seconds, terms), partial(mix.apply_manifest, HOLDER, a_bundle(entry))]


def _milli(mix: Mix) -> int:
    return mix.world.profile.capacity_milli * 5 // 8


def _entry(mix: Mix, name: str, **fields: object) -> Document:
    requirements = {"requiredCapacity": _milli(mix) / 1000, "essential": False}
    return a_job_entry(name, requirements=requirements, parameters={}, stopGraceSeconds=3, **fields)


def _reserve(mix: Mix, ref: Ref, delay: int, seconds: int | None, terms: Document) -> None:
    """The run does not settle before the window has begun and, if it has an end, ended."""
    start = rfc3339(int(mix.world.scheduler.now) + delay) if delay else None
    spec = {"pool": "local", "amounts": {"vcpuMilli": _milli(mix)}, "start": start, "durationSeconds": seconds}
    stories.write(mix.world, partial(stories.put, ref, spec | terms))
    mix.world.run_fault("window", partial(mix.world.scheduler.sleep, delay + (seconds or 0)))


def _submit_fillers(mix: Mix) -> None:
    entry = _entry(mix, "filler", count=mix.world.profile.nodes, preemptible=True)
    mix.apply_manifest(Ref("bundle", "fillers", "default"), a_bundle(entry))


@register(ACTIONS, 3)
def update_holder(mix: Mix) -> None:
    for bundle in [owner for owner in mix.world.watcher.owners.values() if owner.ref == HOLDER]:
        (entry,) = bundle.document["jobs"]
        changed = entry | {"parameters": {"version": mix.next_version()}}
        update = {"readyTimeoutSeconds": mix.world.profile.settle_seconds / 2}  # the default may outlast the run
        mix.apply_manifest(HOLDER, a_bundle(changed, update=update))


@register(ACTIONS, 3)
def drain_holder(mix: Mix) -> None:
    if (running := mix.pick_process(entry=mix.pick("held", "held", "filler"))) is not None:
        mix.movers.drain([running[0].name])
        mix.later(lambda: mix.movers.uncordon(running[0].name), seconds=mix.pick(4.0, 15.0))


def dated_drain(mix: Mix) -> None:
    """A booking that reaches past the date is made before or after the drain is scheduled."""
    node = mix.pick(*(node.name for node in mix.world.nodes))
    has_end = mix.world.traits.select("maintenance_end", 0.5)

    def schedule(tx: Tx) -> None:
        drain = resources.by_name(tx, Drain, node)
        if drain is None or not drain.is_active:
            spec = {"startAt": rfc3339(int(tx.now) + 10), "timeoutMs": 20_000, "whenEmpty": "keep"}
            drains.request(tx, node, spec | ({"endAt": rfc3339(int(tx.now) + 16)} if has_end else {}))

    ref = Ref("reservation", f"later{mix.next_version()}", "default")
    delay = mix.pick(8, 18, 18) if has_end else 8
    steps = [partial(stories.write, mix.world, schedule), partial(_reserve, mix, ref, delay, 8, {})]
    for step in mix.pick(steps, steps[::-1]):
        step()
        mix.world.scheduler.sleep(1.0)
    mix.later(lambda: mix.movers.uncordon(node), seconds=mix.pick(4.0, 20.0, 20.0))


def extended_booking(mix: Mix) -> None:
    def extend(tx: Tx) -> None:
        for stored in filter(None, (resources.find(tx, ref) for ref in (HELD, TEAM))):
            if stored.spec.duration_seconds and not stored.deleting:
                resources.replace(tx, stored, document=stored.document | {"durationSeconds": 35})

    _reserve(mix, Ref("reservation", f"later{mix.next_version()}", "default"), 26, 8, {})
    mix.world.scheduler.sleep(1.0)
    stories.write(mix.world, extend)
    mix.world.run_fault("window", partial(mix.world.scheduler.sleep, 47))


@register(ACTIONS, 1)
def lose_holder(mix: Mix) -> None:
    if (running := mix.pick_process(entry="held")) is not None:
        link = mix.world.node(running[0].name).link
        link.cut()
        mix.world.disturb()
        mix.later(link.restore, seconds=mix.world.lost_seconds + 5)


@register(ACTIONS, 3)
def urgent_reservation(mix: Mix) -> None:
    ref = Ref("reservation", f"urgent{mix.next_version()}", "default")
    _reserve(mix, ref, 0, 6, {"preempts": True, "gang": mix.pick(None, {"size": 2}, {"size": 2})})


@register(ACTIONS, 3)
def book_ahead(mix: Mix) -> None:
    """The preemptible jobs are there first, or borrow the capacity afterwards."""
    ref = Ref("reservation", f"later{mix.next_version()}", "default")
    steps = [partial(_submit_fillers, mix), partial(_reserve, mix, ref, 22, 8, {"preempts": True})]
    for step in mix.pick(steps, steps[::-1]):
        step()
        mix.world.scheduler.sleep(1.0)
    if mix.pick(True, False, False):
        stories.write(mix.world, partial(stories.delete, ref))


@register(ACTIONS, 1)
def delete_reservation(mix: Mix) -> None:
    stories.write(mix.world, partial(stories.delete, HELD))
