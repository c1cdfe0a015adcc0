"""Warnings about running jobs whose node no longer matches their `nodeSelector`, and the labels that a node needs."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from rmctl.api.http.presenters.report import Section
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.node import Node
from rmctl.resources.names import NODE_NAME, job_display_name
from rmctl.resources.records.messages import abridged
from rmctl.resources.selectors import parse
from rmctl.store import resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx

MAX_NAMED = 5
CONSEQUENCE = "Running jobs stay, but their next update or restart needs a node that matches"


def warn_of_unselected_jobs(tx: Tx, before: Node, after: Node) -> Iterator[str]:
    """Warn about the jobs on a node whose selectors a change of its labels breaks."""
    if before.labels == after.labels:
        return
    names: dict[tuple[str, str], list[str]] = {}
    for uid in dict.fromkeys(allocation.uid for allocation in ledger.list_job_allocations(tx, after.name)):
        job = resources.by_uid(tx, uid)
        if isinstance(job, Job) and not job.deleting and selects(job.spec, before) and not selects(job.spec, after):
            names.setdefault((job.project, job.spec.node_selector), []).append(job_display_name(job.name))
    for (project, selector), jobs in sorted(names.items()):
        subjects = f"{abridged(sorted(jobs), MAX_NAMED)} in project {project}"
        yield f"{_describe_mismatch(after.name, selector, subjects)}. {CONSEQUENCE}"


def mismatch_section(tx: Tx, jobs: Iterable[Job]) -> Section:
    """List the jobs that run on a node that they would not be placed on. A pending update has its own explanation."""
    names: dict[tuple[str, str], list[str]] = {}
    for job in jobs:
        if job.spec.node_selector and job.status.node and job.status.phase == "running" and not job.status.deferred:
            node = resources.by_name(tx, Node, job.status.node)
            if node is not None and not selects(job.spec, node):
                names.setdefault((node.name, job.spec.node_selector), []).append(job_display_name(job.name))
    rows = [_describe_mismatch(node, selector, abridged(each, MAX_NAMED)) for (node, selector), each in names.items()]
    return Section("node-selector", "Node selector", (*rows, CONSEQUENCE) if rows else ())


def label_flags(job: Job) -> Iterator[str]:
    """Yield the options of `rmctl node join` that give a node the labels which the job requires."""
    for expression in parse(job.spec.node_selector).expressions:
        if expression.operator not in ("NotIn", "DoesNotExist") and not expression.key.startswith("rmctl/"):
            yield "--label"
            yield f"{expression.key}={expression.values[0] if expression.operator == 'In' else 'VALUE'}"


def selects(spec: JobSpec, node: Node) -> bool:
    return parse(spec.node_selector).matches({**node.labels, NODE_NAME: node.name})


def _describe_mismatch(node: str, selector: str, jobs: str) -> str:
    return f'{node} no longer matches the nodeSelector "{selector}" of {jobs}'
