"""Selects the nodes for a node service, and builds the job for each of them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from rmctl.controllers.workloads.expansion.bundle_jobs import ExpectedJob, expand
from rmctl.resources.canonical_json import Document
from rmctl.resources.defaults import DEFAULT_POOL, service_entry
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.node import Node, NodeStatus
from rmctl.resources.kinds.node_service import NEVER_DROPPED, NodeServiceSpec
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.template import TemplateSpec
from rmctl.resources.labels import PROXY_LABEL
from rmctl.resources.model import updated
from rmctl.resources.validation import FieldError, Invalid

ENTRY, FIELD = "spec.jobs[0]", "spec.job"
"""The field path of the job in the equivalent bundle, and in the node service."""


def template_name(name: str, spec: NodeServiceSpec) -> str:
    """Return the name of the service's template, which may not exist."""
    return spec.job.template or name


def expand_service(name: str, spec: NodeServiceSpec, templates: Mapping[str, TemplateSpec]) -> ExpectedJob:
    """Return the service's job, not yet bound to a node. Raises Invalid with all errors."""
    try:
        (job,) = expand(name, bundle_of(name, spec), templates)
    except Invalid as invalid:
        raise Invalid([in_service(error) for error in invalid.errors]) from None
    if job.spec.requirements.on_runtime_failure == "drop":
        raise Invalid([FieldError(f"{FIELD}.requirements.onRuntimeFailure", NEVER_DROPPED)])
    if spec.proxy is None:
        return job
    document, labels = job.document | {"proxy": spec.proxy}, {**job.labels, PROXY_LABEL: "true"}
    return replace(job, document=document, spec=updated(job.spec, proxy=spec.proxy), labels=labels)


def bundle_of(name: str, spec: NodeServiceSpec) -> BundleSpec:
    """Return an equivalent single-job bundle, so that the same validation rules apply."""
    fields = spec.job.model_dump(mode="json", by_alias=True, exclude_unset=True, exclude_none=True)
    entry = service_entry(name, fields)
    restarted = {} if spec.restarted_at is None else {"restartedAt": rfc3339(spec.restarted_at)}
    return BundleSpec.model_validate({"pool": spec.pool or DEFAULT_POOL, "jobs": [entry], **restarted})


def in_service(error: FieldError) -> FieldError:
    """Rewrite the field paths in a bundle error so that they refer to the node service."""
    path = FIELD + error.path.removeprefix(ENTRY) if error.path.startswith(ENTRY) else error.path
    return replace(error, path=path, message=error.message.replace(ENTRY, FIELD), hint=error.hint.replace(ENTRY, FIELD))


def document_on(job: ExpectedJob, node: str, pool: str, generation: int) -> Document:
    """Return the job's spec for one node."""
    bound = {"jobName": node, "node": node, "pool": pool, "nodeService": True}
    return {**job.document, **bound, "historyGeneration": generation}


def selects(spec: NodeServiceSpec, node: Node, pool: Pool | None) -> bool:
    """Return True if the service selects the node. A node without a tier belongs to its pool's fixed tier."""
    fixed = None if pool is None else pool.spec.fixed_tier
    return spec.selects(node.spec.pool, node.spec.tier or ("" if fixed is None else fixed.name), node.labels)


def is_present(node: NodeStatus) -> bool:
    """Return True if the node's agent has connected, and the node is neither terminated nor permanently lost."""
    return node.terminate is None and not node.given_up and (node.phase == "running" or node.is_unresponsive)
