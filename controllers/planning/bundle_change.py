"""Compares a changed bundle's current and desired jobs, to warn about its consequences."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.kinds.bundle.jobs import desired_document, existing_jobs
from rmctl.controllers.kinds.bundle.rollout import RolloutPlan, plan_rollout
from rmctl.controllers.kinds.bundle.view import BundleView
from rmctl.controllers.workloads.expansion.bundle_jobs import (
    ExpectedJob,
    KeptJob,
    expand,
    needs_new_instance,
    template_names,
)
from rmctl.controllers.workloads.one_offs import jobs_in_force
from rmctl.controllers.workloads.rollout.last_good import GoodVersion, read_good_version
from rmctl.resources.instants import is_new
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.template import Template
from rmctl.resources.owners import account_of
from rmctl.resources.status.endings import ending_of
from rmctl.resources.validation import Invalid


@dataclass(frozen=True)
class BundleChange:
    """A changed bundle and the jobs that it expands to (`requested`), alongside its existing jobs by name (`jobs`)."""

    bundle: Bundle
    requested: tuple[ExpectedJob, ...]
    jobs: Mapping[str, Job]
    now: float
    good_version: GoodVersion | None = None

    @cached_property
    def expected(self) -> tuple[ExpectedJob, ...]:
        """The jobs that the bundle will have once its rollout is complete."""
        return jobs_in_force(self.bundle, self.requested, self.jobs.values())

    @cached_property
    def rollout(self) -> RolloutPlan:
        """The first step of the rollout."""
        documents = {
            job.key.wire: desired_document(self.bundle, job.document, self.jobs.get(job.key.wire), broken=False)
            for job in self.expected
        }
        view = BundleView(tuple(self.jobs.values()), good_version=self.good_version)
        return plan_rollout(self.bundle, self.expected, documents, view, self.now)

    @cached_property
    def is_held_back(self) -> bool:
        """Whether the rollout is halted or paused, and remains so after the change."""
        before = self.bundle.status.rollout
        return (before.halt is not None or before.is_paused) and self.rollout.is_stopped

    @cached_property
    def outcome(self) -> tuple[ExpectedJob, ...]:
        """The jobs that the bundle will have unless an operator continues its rollout."""
        if self.is_held_back:
            held, added = self.rollout.held, self.rollout.added
        elif any(job.outlasts_stop for job in self.jobs.values()):
            held, added = self.rollout.spared, {}
        else:
            return self.expected
        kept = {name: KeptJob.of(job) for name, job in self.jobs.items() if name in held}
        return tuple(added.get(job.key.wire) or kept.get(job.key.wire) or job for job in self.expected)

    @cached_property
    def updated(self) -> tuple[tuple[Job, JobSpec], ...]:
        """The existing jobs that need a new instance, each with its new spec."""
        pairs = ((self.jobs.get(name), desired.spec) for name, desired in self._by_name.items())
        return tuple(
            (job, spec)
            for job, spec in pairs
            if job is not None and not job.deleting and needs_new_instance(job.spec, spec, job.status.run_fingerprint)
        )

    @cached_property
    def removed(self) -> tuple[Job, ...]:
        """The existing jobs that the bundle no longer has."""
        return tuple(job for name, job in self.jobs.items() if name not in self._by_name and not job.deleting)

    @cached_property
    def repeated_entries(self) -> frozenset[str]:
        """The entries that have completed, and will run again or run further tasks."""
        entries = {job.spec.entry for job, _ in self.updated if job.status.phase == "completed" and not job.spec.tasks}
        for name, desired in self._by_name.items():
            job, tasks = self.jobs.get(name), desired.spec.tasks
            if job is None or job.spec.tasks is None or tasks is None or ending_of(job) is None:
                continue
            if tasks.size > job.spec.tasks.size or is_new(self.bundle.spec.rerun_at, job.spec.rerun_at):
                entries.add(job.spec.entry)
        return frozenset(entries)

    @cached_property
    def _by_name(self) -> Mapping[str, ExpectedJob]:
        return {desired.key.wire: desired for desired in self.outcome}


def read_change(reader: FleetReader, bundle: Bundle) -> BundleChange:
    named = (reader.by_name(Template, name, bundle.project) for name in template_names(bundle.spec))
    templates = {template.name: template.spec for template in named if template is not None}
    jobs = {job.name: job for job in reader.owned(Job, bundle.uid)}
    try:
        requested = expand(bundle.name, bundle.spec, templates, account_of(bundle))
    except Invalid:  # an unchanged spec is not validated again
        requested = existing_jobs(bundle, jobs.values())
    return BundleChange(bundle, requested, jobs, reader.now, read_good_version(bundle, jobs.values(), reader))
