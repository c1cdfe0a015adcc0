"""Invariants of failover: terms, the causes of switches, and planned stops in the active replica."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import TYPE_CHECKING

from rmctl.resources import conditions
from rmctl.resources.instants import timestamp
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.failover import Active, other_role
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_fields.references import reference_of
from rmctl.store.db.transaction import Tx
from rmctl.store.notifications import ResourceWritten
from tests.simulation.disruptions.drain_laws import ROUNDING_SECONDS
from tests.simulation.health.readiness_laws import ready_instance
from tests.simulation.jobs.loss_laws import is_protected
from tests.simulation.laws import Laws
from tests.simulation.model.machine import STATE_FILE, Process
from tests.simulation.promises import Harm, NotServing, RanTwice, WrongStop

if TYPE_CHECKING:
    from tests.simulation.world import World

REACTION_SECONDS = 2.0
"""A node that is being heard again may still cause a switch for this long."""
MAX_STALL_SECONDS = 10.0
MAX_FUTILE_SWITCHES = 2
MIN_GAP_SHARE = 1.5 / 4
"""The share of `afterSeconds` that must be the node's own silence. A server stall of 2.5 heartbeats goes unnoticed."""


def active_role(bundle: object) -> str:
    return bundle.status.active.role if isinstance(bundle, Bundle) and bundle.status.active else "primary"


class FailoverLaws(Laws):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._roles: dict[tuple[str | None, int], str] = {}
        """By bundle and term."""
        self._terms_read: dict[str, int] = {}
        self._deleted: list[Job] = []
        self._planned_in_a_row = 0
        """The planned switches since a job last took a permit."""

    def notified(self, note: object) -> None:
        match note:
            case ResourceWritten(resource=Bundle() as bundle, before=Bundle() as before):
                self._bundle_written(before, bundle)
            case ResourceWritten(resource=Job() as job, before=Job() as before) if self.world.readiness.is_serving(
                before
            ):
                held, permit = before.status.disruption, job.status.disruption
                if permit is not None and (held is None or held.instance != permit.instance):
                    self._planned_in_a_row = 0
                    self._check_permit(before, job)
                if job.deleting and not before.deleting:
                    self._deleted.append(job)
            case _:
                pass

    def committed(self, notes: Sequence[object]) -> None:
        """The jobs learn of a switch in the commit that makes it."""
        if not any(isinstance(note, ResourceWritten) for note in notes):
            return
        for job in self.world.watcher.jobs.values():
            bundle, replica = self._bundle_of(job), job.spec.replica
            if bundle is None or replica is None or job.deleting or (active := bundle.status.active) is None:
                continue
            if (replica.state == "active", replica.term) != (job.spec.role == active.role, active.term):
                self.world.fail(f"{job.ref} is told {replica}, but {active.role} is active in term {active.term}")
        for job in self._deleted:
            if self._disables_active_replica(job, self.world.watcher.jobs.get(job.uid, job)):
                self.world.fail(WrongStop(f"{job.ref} is deleted while its replica is active and the standby is fit"))
        self._deleted.clear()

    # Terms

    def _bundle_written(self, before: Bundle, bundle: Bundle) -> None:
        old, new = before.status.active, bundle.status.active
        if new is None:
            is_observed = bundle.status.observed_generation == bundle.generation and not bundle.deleting
            if old is not None or (is_observed and bundle.spec.replica_count == 2):
                self.world.fail(f"{bundle.ref} has no active replica")
            return
        if self._roles.setdefault((bundle.uid, new.term), new.role) != new.role:
            self.world.fail(RanTwice(f"term {new.term} of {bundle.ref} names both replicas"))
        if old is not None and new.term < old.term:
            self.world.fail(f"the term of {bundle.ref} fell from {old.term} to {new.term}")
        if old is not None and new.role != old.role:
            self.world.counts[f"switches as {new.reason}"] += 1
            self._check_switch(bundle, old, new)
            self._planned_in_a_row = self._planned_in_a_row + 1 if new.reason == "Planned" else 0
            if self._planned_in_a_row > MAX_FUTILE_SWITCHES:
                self.world.fail(f"{bundle.ref} keeps switching for a stop that does not happen: {new.message}")

    def files_written(self, process: Process) -> None:
        """An instance's file names a term as the bundle did, and never an older one than before."""
        job, text = self.world.watcher.jobs.get(process.facts.uid), process.file(STATE_FILE)
        if job is None or text is None:
            return
        state, term = text.split()[0], int(text.split()[1])
        role = self._roles.get((job.owner, term), "primary")
        if (state == "active") != (job.spec.role == role) or term < self._terms_read.get(process.facts.id, 0):
            self.world.fail(f'{job.ref} reads "{text}" after term {self._terms_read.get(process.facts.id)}')
        self._terms_read[process.facts.id] = term

    def leftovers(self, tx: Tx) -> Iterator[str | Harm]:
        for job in self.world.watcher.jobs.values():
            bundle, process = self._bundle_of(job), self.world.find_process(job.status.node, ready_instance(job))
            if bundle is None or process is None or (text := process.file(STATE_FILE)) is None:
                continue
            state = "active" if job.spec.role == active_role(bundle) else "standby"
            if text != (expected := f"{state} {bundle.status.active.term if bundle.status.active else 1}"):
                yield f'{job.ref} reads "{text}", expected "{expected}"'
        for bundle in self.world.watcher.owners.values():
            if isinstance(bundle, Bundle) and (active := bundle.status.active) and self._is_automatic(bundle):
                entries = self._vital(bundle)
                is_down = any(self._is_down(bundle, active.role, entry) for entry in entries)
                if is_down and self._is_fit(bundle, other_role(active.role)):
                    text = f"the {active.role} replica of {bundle.ref} stays active, but only the standby is fit"
                    yield NotServing(text)

    # Switches

    def _check_switch(self, bundle: Bundle, old: Active, new: Active) -> None:
        prefix = f"{bundle.ref} switches to {new.role} ({new.reason}: {new.message})"
        is_requested = old.request is not None and old.request.role == new.role
        is_forced = is_requested and old.request is not None and old.request.force
        if bundle.spec.replica_count == 1:
            if new.role == "backup":
                self.world.fail(f"{prefix}, which it no longer has")
            self._check_primary_has_passed(prefix, bundle)
            return
        if not is_forced and not self._is_fit(bundle, new.role):
            self.world.fail(f"{prefix}, which is not fit")
        deferrals = (job.status.deferred for job in self._jobs(bundle, old.role))
        is_planned = any(deferred is not None and deferred.reason == "Active" for deferred in deferrals)
        operations = (volume.status.operation for volume in self.world.data_laws.volumes.values())
        is_planned |= any(each is not None and each.awaits_switch_of == bundle.name for each in operations)
        has_failed = any(self._is_down(bundle, old.role, entry) for entry in self._vital(bundle))
        if not {"Requested": is_requested, "Planned": is_planned}.get(new.reason, has_failed):
            self.world.fail(f"{prefix} without that cause")
        if new.reason == "Planned":
            self._check_protection(prefix, self._jobs(bundle, old.role))
            self._check_stop_is_needed(prefix, self._jobs(bundle, old.role))
        down = [entry for entry in self._vital(bundle) if self._is_down(bundle, old.role, entry)]
        is_handover = all(any(map(self._is_handing_over, self._jobs(bundle, old.role, entry))) for entry in down)
        if new.reason in ("NotReady", "Exited") and down and is_handover:
            self.world.fail(f"{prefix} because of a handover that has only just begun")

    def _check_primary_has_passed(self, prefix: str, bundle: Bundle) -> None:
        """Users leave a removed backup that could still serve them only for a primary that runs the new version."""
        vital, backup = self._vital(bundle), self._jobs(bundle, "backup")
        served = {job.spec.entry for job in backup if _is_available(job) and not self._was_unheard(job)}
        is_leaving = any(job.status.deferred and job.status.deferred.reason == "Active" for job in backup)
        if is_leaving or not served.issuperset(vital):
            return
        for entry in (entry for entry in bundle.spec.jobs if entry.job_name in vital):
            jobs = [job for job in self._jobs(bundle, "primary", entry.job_name) if job.spec.active]
            processes = (self.world.find_process(job.status.node, ready_instance(job)) for job in jobs)
            is_outdated = any(each and each.command.spec.parameters != entry.parameters for each in processes)
            if is_outdated or not any(map(ready_instance, jobs)):
                self.world.fail(f"{prefix} before its {entry.job_name} is ready with the new version")

    def _check_stop_is_needed(self, prefix: str, demoted: list[Job]) -> None:
        """Unless it is forced, a move that starts the new instance first keeps the users on their replica."""
        asking = [job for job in demoted if job.status.deferred and job.status.deferred.reason == "Active"]
        if asking and all(self._moves_without_a_gap(job, demoted) for job in asking):
            self.world.fail(f"{prefix}, although the move would keep the replica serving")

    def _moves_without_a_gap(self, job: Job, replica: list[Job]) -> bool:
        """The simulated drains leave the strategy to the job. A volume moves only while its users are stopped."""
        if job.status.deferred is None or job.status.deferred.cause != "move" or not job.spec.active:
            return False
        if job.spec.volumes or self.world.watcher.disruptions.is_forced(job):
            return False
        group = [job, *(other for other in replica if other.spec.job_name in job.spec.co_locate_with)]
        strategies = {each.spec.migration_strategy for each in group}
        return "stopThenStart" not in strategies | {each.status.move.strategy for each in group if each.status.move}

    def _is_handing_over(self, job: Job) -> bool:
        move = job.status.move
        if move is None or move.phase != "cutover" or self.world.scheduler.now > move.steps[-1].started_at + 1:
            return False
        source = self.world.find_process(move.source_node, move.source)
        return source is not None and source.is_known_ready and not self._was_unheard(job)

    def _check_protection(self, prefix: str, demoted: list[Job]) -> None:
        """A planned switch is part of a voluntary disruption, so it waits for every protected job that it demotes."""
        if any(map(self.world.watcher.disruptions.is_forced, demoted)):
            return
        ready = {process.facts.uid for process in self.world.processes() if process.is_known_ready}
        for job in demoted:
            if job.uid in ready and is_protected(self.world, job):
                self.world.fail(WrongStop(f"{prefix}, although {job.ref} is protected"))

    def _is_down(self, bundle: Bundle, role: str, entry: str) -> bool:
        """With failover, a node's silence counts only if its heartbeats really did not arrive."""
        for job in self._jobs(bundle, role, entry):
            ready = conditions.find(job.status.conditions, "Ready")
            is_silent = job.status.phase == "running" and ready is not None and ready.reason == "NodeSilent"
            if not self._is_automatic(bundle):
                if ready_instance(job):
                    return False
            elif (ready_instance(job) or is_silent) and not self._was_unheard(job):
                return False
        return True

    def _was_unheard(self, job: Job) -> bool:
        world, now = self.world, self.world.scheduler.monotonic
        node = world.node(job.status.node or "")
        for began, ended in () if world.cluster is None else world.cluster.hangs:
            if min(now, ended) - began >= world.silent_seconds - REACTION_SECONDS and now < ended + REACTION_SECONDS:
                return True  # the nodes of a server that hangs go silent
        booted_at = 0.0 if world.server is None else world.server.booted_at
        is_stalled = world.stalled_until > now - REACTION_SECONDS
        since = now - REACTION_SECONDS - MAX_STALL_SECONDS * is_stalled
        arrivals = [(booted_at, 0.0), *(each for each in node.arrivals if each[0] > booted_at), (now, 0.0)]
        for (began, pace), (ended, _) in pairwise(arrivals):
            limit = 4 * pace * MIN_GAP_SHARE if pace else world.silent_seconds - REACTION_SECONDS
            if ended > since and ended - began >= limit:
                return True
        return False

    # Planned stops

    def _check_permit(self, before: Job, job: Job) -> None:
        permit, bundle, move = job.status.disruption, self._bundle_of(job), job.status.move
        assert permit is not None
        if bundle is None or permit.cause in ("reload", "addresses") or before.spec.is_standby != job.spec.is_standby:
            return
        if self.world.watcher.disruptions.is_urgent(before, permit, bundle):
            return
        if move is not None and not move.is_finished and move.strategy != "stopThenStart":
            return
        if self._disables_active_replica(before, job):
            self.world.fail(f"{job.ref} takes a permit for {permit.cause} while active, although the standby is fit")

    def _disables_active_replica(self, before: Job, job: Job) -> bool:
        bundle = self._bundle_of(job)
        if bundle is None or bundle.deleting or job.spec.role != active_role(bundle):
            return False
        peers = (other for other in self._jobs(bundle, job.spec.role, job.spec.entry) if other.uid != job.uid)
        if before.spec.failover_seconds is None or any(map(_is_available, peers)):
            return False
        standby, vital = other_role(job.spec.role), self._vital(bundle)
        is_fit = all(any(map(_is_available, self._jobs(bundle, standby, entry))) for entry in vital)
        return job.spec.entry in vital and is_fit and self._is_automatic(bundle)

    # Replicas

    def _bundle_of(self, job: Job) -> Bundle | None:
        owner = self.world.watcher.owners.get(job.owner or "")
        return owner if isinstance(owner, Bundle) else None

    def _jobs(self, bundle: Bundle, role: str = "", entry: str = "") -> list[Job]:
        jobs = (job for job in self.world.watcher.jobs.values() if job.owner == bundle.uid and not job.deleting)
        return [job for job in jobs if role in ("", job.spec.role) and entry in ("", job.spec.entry)]

    def _is_automatic(self, bundle: Bundle) -> bool:
        has_data = any(entry.container and entry.container.volumes for entry in bundle.spec.jobs)
        is_default = any(bundle.spec.claims()) and not has_data
        return bundle.spec.replica_count == 2 and (bundle.spec.failover is not None or is_default)

    def _vital(self, bundle: Bundle) -> list[str]:
        """Return the services that are essential, routed, addressed or referred to. If there are none, return all."""
        references = (reference_of(key) for job in self.world.watcher.jobs.values() for key in job.spec.peers)
        used = {reference.job for reference in references if reference.bundle == bundle.name}
        services = [entry for entry in bundle.spec.jobs if not (entry.run_to_completion or entry.time_limit_seconds)]
        services = [entry for entry in services if entry.schedule is None]
        services = [
            entry
            for entry in services
            if len(jobs := self._jobs(bundle, entry=entry.job_name)) < entry.count * bundle.spec.replica_count
            or any(job.spec.active for job in jobs)
        ]
        ends = {entry.job_name: bundle.spec.end_of(entry.job_name) for entry in services}
        now = self.world.scheduler.now + ROUNDING_SECONDS
        ended = {name for name, end in ends.items() if end and timestamp(end) <= now}
        services = [entry for entry in services if entry.job_name not in ended]
        vital = [e for e in services if e.requirements.essential or e.routes or e.address or e.job_name in used]
        return [entry.job_name for entry in vital or services]

    def _is_fit(self, bundle: Bundle, role: str) -> bool:
        return all(
            any(ready_instance(job) and job.spec.active for job in self._jobs(bundle, role, entry))
            for entry in self._vital(bundle)
        )


def _is_available(job: Job) -> bool:
    return ready_instance(job) is not None and job.status.disruption is None and job.spec.active
