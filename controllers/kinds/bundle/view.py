"""The data that a pass over a bundle reads: its jobs, its templates, and the failure domains of its copies."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from rmctl.controllers.expansion import run_fingerprint, template_names
from rmctl.controllers.fleet.job_summary import summarized
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.peers import restarting_peers
from rmctl.controllers.undo_rules import Change, observe_change
from rmctl.resources import conditions
from rmctl.resources.conditions import Condition
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_references import job_references
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.template import Template, TemplateSpec


class Domain(NamedTuple):
    """The failure domains of a node. A `durable` node is not reclaimed by its provider."""

    node: str
    zone: str
    cloud: str
    durable: bool


@dataclass(frozen=True)
class Neighbours:
    """The jobs to which the jobs of a bundle refer, and the addresses of their nodes."""

    jobs: Mapping[str, Sequence[Job]] = field(default_factory=dict)
    """By bundle."""
    addresses: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class BundleView:
    jobs: Sequence[Job] = ()
    templates: Mapping[str, TemplateSpec] = field(default_factory=dict)
    domains: Mapping[str, Domain] = field(default_factory=dict)
    neighbours: Neighbours = Neighbours()
    used_templates: Sequence[Template] = ()
    """The resources behind `templates`."""
    change: Change = field(default_factory=Change)


def observe(bundle: Bundle, reader: FleetReader) -> BundleView:
    jobs = tuple(summarized(job) for job in reader.owned(Job, bundle.uid))
    named = (reader.by_name(Template, name, bundle.project) for name in template_names(bundle.spec))
    used = [template for template in named if template is not None and not template.deleting]
    templates = {template.name: template.spec for template in used}
    names = sorted({job.status.node for job in jobs if job.status.node}) if bundle.spec.resilience_policy else []
    domains = {name: domain for name in names if (domain := _domain(name, reader)) is not None}
    neighbours = _read_neighbours(bundle, jobs, templates, reader)
    return BundleView(jobs, templates, domains, neighbours, used, observe_change(bundle, used, reader))


def _read_neighbours(
    bundle: Bundle, own: Sequence[Job], templates: Mapping[str, TemplateSpec], reader: FleetReader
) -> Neighbours:
    given = (*bundle.spec.jobs, *templates.values())
    used = set(job_references(text for one in given for _, text in one.texts_with_references()))
    if not used:
        return Neighbours()
    jobs = {bundle.name: own}
    for name in sorted({one.bundle for one in used} - {"", bundle.name}):
        jobs[name] = reader.bundle_jobs(name, bundle.project)
    nodes = {job.status.node for listed in jobs.values() for job in listed if job.status.node}
    found_nodes = (reader.by_name(Node, name) for name in sorted(nodes))
    return Neighbours(jobs, {one.name: one.status.address or "" for one in found_nodes if one is not None})


def _domain(name: str, reader: FleetReader) -> Domain | None:
    node = reader.by_name(Node, name)
    if node is None:
        return None
    pool = reader.by_name(Pool, node.spec.pool)
    spec = None if pool is None else pool.spec
    tier = None if spec is None else spec.tier(node.spec.tier) if node.spec.tier else spec.fixed_tier
    cloud, durable = ("", True) if tier is None else (tier.kind, tier.durable)
    return Domain(name, node.status.zone or node.spec.zone or "", cloud, durable)


def ready_of(job: Job) -> Condition | None:
    """The job's Ready condition, or None if it is about an older spec.

    After a change that does not restart the instance, the condition stays valid until the job's next pass.
    """
    found = conditions.find(job.status.conditions, "Ready")
    if found is None or job.status.observed_generation == job.generation:
        return found
    woken = (found.reason == "Dormant" and job.spec.active) or is_restarting(job)
    return None if woken or job.status.run_fingerprint != run_fingerprint(job.spec) else found


def is_restarting(job: Job) -> bool:
    """Whether the job has new addresses of other jobs, and has not been reconciled since."""
    seen = job.status.observed_generation == job.generation or job.status.phase not in ("starting", "running")
    return not seen and bool(restarting_peers(job.spec, job.status.peers))


def is_ready(job: Job) -> bool:
    found = ready_of(job)
    return found is not None and found.status == "True"
