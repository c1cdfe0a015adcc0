"""Which nodes a node service selects, and the job that each of them gets."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from rmctl.controllers.expansion import Expected, expand
from rmctl.resources.canonical_json import Document
from rmctl.resources.defaults import DEFAULT_POOL, service_entry
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.node import Node, NodeStatus
from rmctl.resources.kinds.node_service import NEVER_DROPPED, NodeServiceSpec
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.template import TemplateSpec
from rmctl.resources.validation import FieldError, Invalid

ENTRY, FIELD = "spec.jobs[0]", "spec.job"
"""The only entry of a bundle with this job, and the same in a node service."""


def template_name(name: str, spec: NodeServiceSpec) -> str:
    """The template that the service would read, whether it exists or not."""
    return spec.job.template or name


def expand_service(name: str, spec: NodeServiceSpec, templates: Mapping[str, TemplateSpec]) -> Expected:
    """The job of a service, without a node. Raises Invalid with every problem."""
    try:
        (made,) = expand(name, bundle_of(name, spec), templates)
    except Invalid as invalid:
        raise Invalid([in_service(error) for error in invalid.errors]) from None
    if made.spec.requirements.on_runtime_failure == "drop":
        raise Invalid([FieldError(f"{FIELD}.requirements.onRuntimeFailure", NEVER_DROPPED)])
    return made


def bundle_of(name: str, spec: NodeServiceSpec) -> BundleSpec:
    """A bundle with the same job, to which the same rules apply."""
    given = spec.job.model_dump(mode="json", by_alias=True, exclude_unset=True, exclude_none=True)
    entry = service_entry(name, given)
    restarted = {} if spec.restarted_at is None else {"restartedAt": rfc3339(spec.restarted_at)}
    return BundleSpec.model_validate({"pool": spec.pool or DEFAULT_POOL, "jobs": [entry], **restarted})


def in_service(error: FieldError) -> FieldError:
    """An error of the bundle, with the field of the service."""
    path = FIELD + error.path.removeprefix(ENTRY) if error.path.startswith(ENTRY) else error.path
    return replace(error, path=path, message=error.message.replace(ENTRY, FIELD), hint=error.hint.replace(ENTRY, FIELD))


def document_on(made: Expected, node: str, pool: str, generation: int) -> Document:
    """The spec of the job on one node."""
    bound = {"jobName": node, "node": node, "pool": pool, "nodeService": True}
    return {**made.document, **bound, "historyGeneration": generation}


def selects(spec: NodeServiceSpec, node: Node, pool: Pool | None) -> bool:
    """Whether the service is meant for the node. One without a tier belongs to the fixed tier of its pool."""
    fixed = None if pool is None else pool.spec.fixed_tier
    return spec.selects(node.spec.pool, node.spec.tier or ("" if fixed is None else fixed.name), node.labels)


def is_there(node: NodeStatus) -> bool:
    """Whether the agent of the node has connected, and may still be heard."""
    return node.terminate is None and not node.given_up and node.phase in ("running", "silent", "lost")
