"""The invariants of preemption.

1. Only preemptible jobs of lower priority are preempted, for a job that then fits.
2. A drain or an update does not wait for capacity that such jobs are holding.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING

from rmctl.controllers.workloads.expansion.bundle_jobs import run_fingerprint
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.pool_queue import Nomination
from rmctl.resources.names import job_display_name
from rmctl.resources.quantities import milli
from rmctl.resources.records.effect import EffectRecord
from rmctl.store.notifications import Released, Reserved, ResourceWritten
from tests.simulation.batch.queue_laws import EXEMPT_PRIORITY, nomination_of
from tests.simulation.jobs.loss_laws import is_protected
from tests.simulation.lab.lab_api import OWNERS
from tests.simulation.laws import Grace, Laws
from tests.simulation.promises import WrongStop

if TYPE_CHECKING:
    from tests.simulation.model.agent import SimAgent
    from tests.simulation.world import World

MAKE_WAY_SECONDS = 12.0


class PreemptionLaws(Laws):
    """Checks the fit when a job chooses a victim, and the priorities when the victim gives way."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._victims: dict[str, set[str]] = {}
        """The instances that each queued job has chosen, by its UID."""
        self._exempt: set[str] = set()
        """The instances of jobs that were exempt from limits. Raising their priority does not protect them."""
        self._placed: dict[str, str] = {}
        """Each job's latest instance."""
        self._preempted: set[tuple[str, int]] = set()
        self._sizes: dict[tuple[str, int], int] = {}
        """The milli-vCPUs of each generation of a job, since one with a deferred update restarts with its kept spec."""
        self._excused: set[str] = set()
        """The instances that were in a reservation or borrowed from one when they were released."""

    def notified(self, note: object) -> None:
        if isinstance(note, Released) and (note.allocation.is_reserved or note.allocation.tenure == "borrowed"):
            self._excused.add(note.allocation.id)
        if isinstance(note, Reserved) and (job := self.world.watcher.jobs.get(note.allocation.uid)) is not None:
            self._placed[job.uid] = note.allocation.instance
            self._record_exemption(job)
        if not (isinstance(note, ResourceWritten) and isinstance(job := note.resource, Job)):
            return
        self._record_exemption(job)
        self._sizes[job.uid, job.generation] = milli(job.spec.requirements.required_capacity)
        nomination, last = nomination_of(job), job.status.last_exit
        victims = set(nomination.victims or ()) if nomination else set()
        if nomination is not None and victims - self._victims.get(job.uid, set()):
            self.world.counts["choices of several victims"] += len(victims) > 1
            for problem in self._misfits(job, nomination, victims):
                self.world.fail(f"{job.ref} preempts {sorted(victims)}, but {problem}")
        self._victims[job.uid] = victims
        if last is not None and last.cause == "preempted" and (job.uid, last.attempt) not in self._preempted:
            self._preempted.add((job.uid, last.attempt))
            if not any(self._is_member(job, uid) and attempt == last.attempt for uid, attempt in self._preempted):
                self._check_victim(job, note.before.status.instance_id or self._placed[job.uid])

    def _is_member(self, job: Job, uid: str) -> bool:
        """Whether this is another member of the job's gang, which takes the job with it."""
        other = self.world.watcher.jobs.get(uid)
        return uid != job.uid and other is not None and other.owner == job.owner and job.spec.gang_size is not None

    def command_issued(self, command: EffectRecord) -> None:
        job = self.world.watcher.jobs.get(command.uid)
        for slot in command.request.get("slots", ()):
            is_drained = job is not None and self.world.watcher.drains.evicts(job, command.target)
            if job is not None and "warnSeconds" in slot and not (is_drained or job.status.ended):
                self._check_victim(job, slot["instance"])

    def _record_exemption(self, job: Job) -> None:
        if job.spec.preemptible and job.spec.priority <= EXEMPT_PRIORITY:
            self._exempt.update(a.instance for a in self.world.watcher.allocations.values() if a.uid == job.uid)

    def _check_victim(self, job: Job, instance: str) -> None:
        self.world.counts["preemptions"] += 1
        rules = self.world.watcher.disruptions
        own = {instance, *(claim.id for claim in self.world.watcher.allocations.values() if claim.uid == job.uid)}
        if any(
            each in self._excused or rules.must_give_way(job, each) or rules.has_lost_reservation(each) for each in own
        ):
            return
        jobs = self.world.watcher.jobs
        priority = min(job.spec.priority, EXEMPT_PRIORITY) if instance in self._exempt else job.spec.priority
        rivals = [
            jobs[uid].spec.priority for uid, chosen in self._victims.items() if instance in chosen and uid in jobs
        ]
        if not job.spec.preemptible:
            self.world.fail(WrongStop(f"{job.ref} is preempted, but is not preemptible"))
        elif not any(rival > priority for rival in rivals):
            text = f"{job.ref} has priority {priority}, and is preempted for jobs of priority {rivals}"
            self.world.fail(WrongStop(text))

    def _misfits(self, job: Job, nomination: Nomination, victims: set[str]) -> Iterator[str]:
        """An update may use the capacity of the instance that it replaces, and of its outdated siblings."""
        spec, jobs = job.spec, self.world.watcher.jobs.values()
        siblings = (other for other in jobs if other.owner == job.owner and other.spec.tasks is None)
        replaced = {other.uid for other in siblings if other.status.run_fingerprint != run_fingerprint(other.spec)}
        replaced |= {job.uid} if spec.tasks is None else set()
        claims = [claim for claim in self.world.watcher.allocations.values() if claim.uid not in replaced]
        claims = [claim for claim in claims if claim.owner.kind == "job"]  # ReservationLaws checks the windows
        members = Counter(held.node for held in nomination.nodes)
        held = sum(node.vcpu_milli for node in nomination.nodes)
        is_restart = job.status.phase == "pending" and job.status.kept_generation is not None
        size = self._sizes[job.uid, job.generation]
        if is_restart:
            size = min(size, self._sizes[job.uid, job.status.kept_generation])
        if held < size * (spec.gang_size or 1):
            yield f"gets only {held} milli-vCPUs"
        for name in sorted(members.keys() & {node.name for node in self.world.nodes}):  # others are being launched
            agent = self.world.node(name)
            needed = sum(node.vcpu_milli for node in nomination.nodes if node.node == name)
            staying = sum(claim.capacity_milli for claim in claims if claim.node == name and claim.id not in victims)
            if needed + staying > agent.inventory.capacity_milli:
                yield f"needs {needed} on {name}, where {staying} stay"
            runner = "owner" if job.project in OWNERS else "container" if spec.image else "process"
            if not agent.has_driver(runner):
                yield f"cannot run on {name}"


class MakingWayLaws(Laws):
    """Judges only plain jobs that no disruption rule is holding back, in a pool without project limits."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._blocked = Grace(world, MAKE_WAY_SECONDS)

    def check(self) -> None:
        assert self.world.mix is not None
        if "projects" not in self.world.mix.pool["queue"]:
            self._blocked.observe(self._problems())

    def _problems(self) -> Iterator[str]:
        watcher = self.world.watcher
        if any(job.status.disruption or job.status.move or nomination_of(job) for job in watcher.jobs.values()):
            return
        stuck = {
            row.job_id for drain in watcher.drains.list_active() for row in drain.status.jobs if row.obstacle == "NoFit"
        }
        for job in watcher.jobs.values():
            deferred = job.status.deferred
            lacks_room = job_display_name(job.name) in stuck or (deferred is not None and deferred.reason == "NoFit")
            if lacks_room and self._is_free_to_go(job):
                for node in (node for node in self.world.nodes if self._could_make_way(job, node)):
                    yield f"{job.ref} has had no node, although only preemptible jobs are in its way on {node.name}"

    def _is_free_to_go(self, job: Job) -> bool:
        spec, needs = job.spec, job.spec.requirements
        is_tied = spec.node or spec.co_locate_with or spec.volumes or spec.address or spec.replica or spec.node_service
        is_special = (
            spec.runs_to_completion or spec.preemptible or needs.required_gpu_model or needs.required_capabilities
        )
        ready = {process.facts.uid for process in self.world.processes() if process.is_known_ready}
        entry = (other for other in self.world.watcher.jobs.values() if other.owner == job.owner)
        is_healthy = all(other.uid in ready for other in entry if other.spec.entry == spec.entry)
        return is_healthy and not (is_tied or is_special or is_protected(self.world, job))

    def _could_make_way(self, job: Job, node: SimAgent) -> bool:
        watcher = self.world.watcher
        is_open = node.link.open and watcher.is_responsive(node.name) and not watcher.drains.is_blocked(node.name)
        if (
            not is_open
            or self.world.profile.improvement
            or not node.has_driver("container" if job.spec.image else "process")
        ):
            return False
        claims = [claim for claim in watcher.allocations.values() if claim.node == node.name]
        holders = [(claim, watcher.jobs[claim.uid]) for claim in claims if claim.uid in watcher.jobs]
        staying = [claim for claim, other in holders if not other.spec.preemptible or is_protected(self.world, other)]
        staying += [claim for claim in claims if claim.owner.kind == "reservation"]
        used = sum(claim.capacity_milli for claim in staying)
        return (
            len(staying) < len(claims)
            and used + milli(job.spec.requirements.required_capacity) <= node.inventory.capacity_milli
        )
