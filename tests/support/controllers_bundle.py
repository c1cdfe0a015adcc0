"""Runs the bundle controller against one bundle and its jobs, without a store."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from rmctl.controllers.fleet.job_summary import summarized
from rmctl.controllers.kinds.bundle.controller import BundleController
from rmctl.controllers.kinds.bundle.view import BundleView, Domain, Peers
from rmctl.controllers.runtime.decision import Apply, Decision, Delete, Facts
from rmctl.controllers.workloads.expansion.bundle_jobs import run_fingerprint
from rmctl.controllers.workloads.rollout.cause import Owner, read_trail
from rmctl.controllers.workloads.rollout.inputs import RolloutOrigin
from rmctl.resources import conditions
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.bundle import Bundle, BundleSpec, BundleStatus
from rmctl.resources.kinds.job import Job, JobSpec, JobStatus
from rmctl.resources.kinds.job_fields.references import JobReference
from rmctl.resources.kinds.template import TemplateSpec
from rmctl.resources.names import Ref
from rmctl.resources.records.origin import Revision
from tests.support.builders import a_bundle

NOW = 1_000_000.0
CEILING = "RestartCeiling: exit 1; reached its restart limit of 6 per hour (13:46:40Z)"


class SpecHistory:
    """Remembers the specs that an owner was reconciled with, as the store would."""

    def __init__(self) -> None:
        self._revisions: dict[int, Revision] = {}

    def origin(self, owner: Owner) -> RolloutOrigin:
        self._revisions[owner.generation] = Revision(owner.generation, owner.document)
        trail = read_trail(owner, (), lambda _, first: [old for n, old in self._revisions.items() if n >= first])
        return RolloutOrigin(trail=trail)


@dataclass
class BundleStage:
    """One bundle and its jobs. `run` reconciles once and applies the decision; the test sets the job statuses."""

    bundle: Bundle
    jobs: dict[str, Job] = field(default_factory=dict)
    templates: dict[str, TemplateSpec] = field(default_factory=dict)
    domains: dict[str, Domain] = field(default_factory=dict)
    neighbours: Peers = field(default_factory=Peers)
    references: Sequence[JobReference] = ()
    now: float = NOW
    specs: SpecHistory = field(default_factory=SpecHistory)

    @classmethod
    def of(cls, *entries: dict[str, Any], **fields: Any) -> BundleStage:
        document = a_bundle(*entries, **fields)
        ref = Ref("bundle", "ch", "default")
        return cls(Bundle(ref, "b", 1, 1, BundleSpec.model_validate(document), BundleStatus(), document))

    def change(self, *entries: dict[str, Any], **fields: Any) -> BundleStage:
        document = {**self.bundle.document, **fields, **({"jobs": list(entries)} if entries else {})}
        spec = BundleSpec.model_validate(document)
        self.bundle = replace(self.bundle, document=document, spec=spec, generation=self.bundle.generation + 1)
        return self

    def decide(self) -> Decision:
        jobs = tuple(summarized(self.jobs[name]) for name in sorted(self.jobs))
        view = BundleView(
            jobs,
            self.templates,
            self.domains,
            self.neighbours,
            change=self.specs.origin(self.bundle),
            references=self.references,
        )
        return BundleController().decide(self.bundle, view, Facts(now=self.now))

    def run(self) -> Decision:
        decision = self.decide()
        assert self.decide() == decision
        for child in decision.children:
            self._write(child)
        status = decision.status
        assert isinstance(status, BundleStatus)
        merged = conditions.merge(
            self.bundle.status.conditions, status.conditions, generation=self.bundle.generation, now=self.now
        )
        stored = status.model_copy(update={"conditions": merged})
        stored = BundleStatus.model_validate_json(stored.model_dump_json(by_alias=True))
        finalizers = self.bundle.finalizers if decision.finalizers is None else decision.finalizers
        self.bundle = replace(self.bundle, status=stored, finalizers=finalizers)
        return decision

    def _write(self, child: Apply | Delete) -> None:
        name = child.ref.name
        if isinstance(child, Delete):
            self.jobs[name] = replace(self.jobs[name], deletion_timestamp=self.now)
            return
        old = self.jobs.get(name)
        if old is None:
            spec = JobSpec.model_validate(child.spec)
            if child.parsed is not None:
                assert (child.parsed, run_fingerprint(child.parsed)) == (spec, run_fingerprint(spec))
            self.jobs[name] = Job(
                child.ref, f"u-{name}", 1, 1, spec, JobStatus(), child.spec, dict(child.labels), {}, child.finalizers
            )
            return
        preserved = {key: value for key, value in old.document.items() if key in ("active", "restartedAt")}
        document = {**preserved, **child.spec}
        spec = JobSpec.model_validate(document)
        self.jobs[name] = replace(old, document=document, spec=spec, generation=old.generation + 1)

    def job(
        self,
        name: str,
        phase: str = "running",
        ready: tuple[bool | None, str] = (True, "Running"),
        *,
        message: str = "reported by its controller",
        unfit: str = "",
        **status: Any,
    ) -> BundleStage:
        """Set a job's status as if the job controller had reconciled its current spec."""
        job = self.jobs[name]
        job_conditions = [condition("Ready", *ready, message)]
        if unfit:
            job_conditions.append(condition("Unschedulable", True, "NoFit", unfit))
        fields = {
            "phase": phase,
            "conditions": tuple(c.model_copy(update={"observed_generation": job.generation}) for c in job_conditions),
            "observed_generation": job.generation,
            "run_fingerprint": run_fingerprint(job.spec),
            "history_generation": job.spec.history_generation,
            **status,
        }
        if "terminal" in status:
            fields["verdict"] = JobStatus(terminal=status["terminal"]).verdict
        self.jobs[name] = replace(job, status=job.status.model_copy(update=fields))
        return self

    def all(self, *args: Any, **status: Any) -> BundleStage:
        for name in self.jobs:
            self.job(name, *args, **status)
        return self

    def mark_observed(self) -> BundleStage:
        """Mark every job's current spec as observed, and change nothing else."""
        for name, job in self.jobs.items():
            status = job.status.model_copy(
                update={"observed_generation": job.generation, "history_generation": job.spec.history_generation}
            )
            self.jobs[name] = replace(job, status=status)
        return self

    def mark_failed(self, name: str, terminal: str) -> BundleStage:
        return self.job(name, "dropped", (False, "Dropped"), terminal=terminal)

    def condition_tuple(self, type_: str = "Ready") -> tuple[str, str, str] | None:
        match = conditions.find(self.bundle.status.conditions, type_)
        return None if match is None else (match.status, match.reason, match.message)

    def written(self, decision: Decision) -> list[str]:
        return [child.ref.name for child in decision.children]

    def up(self) -> BundleStage:
        self.run()
        self.all()
        self.run()
        return self
