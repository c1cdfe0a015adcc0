"""Validates a node service."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from rmctl.controllers.admission.expanded_jobs import (
    check_conflicts,
    check_fences,
    check_parameters,
    check_secrets,
    job_warnings,
    list_references,
)
from rmctl.controllers.admission.lookups import ErrorsAndWarnings, Lookups
from rmctl.controllers.admission.missing_references import check_own_pool, not_found
from rmctl.controllers.admission.referenced_specs import list_items, read_templates
from rmctl.controllers.workloads.expansion.service_jobs import expand_service, in_service, template_name
from rmctl.resources.kinds.node_service import PROJECT, NodeServiceSpec
from rmctl.resources.model import updated
from rmctl.resources.names import Ref
from rmctl.resources.validation import FieldError, Invalid, first_errors

NODE_SERVICES = "nodeServices"
NOT_ENABLED = "node services are experimental and are not enabled on this server"
ENABLE = (
    "add experimental.nodeServices = true at the top of the settings file, "
    "and pass it with --config to `rmctl setup` or `rmctl server`"
)
NO_ADDRESSES = "node services cannot reference job addresses"


def validate_node_service(ref: Ref, spec: NodeServiceSpec, lookups: Lookups) -> ErrorsAndWarnings:
    """Validate a node service by the same rules as a bundle that contains its job."""
    stored = lookups.stored(ref)
    if spec.proxy is not None or (isinstance(stored, NodeServiceSpec) and stored.proxy is not None):
        is_restart = isinstance(stored, NodeServiceSpec) and updated(spec, restarted_at=stored.restarted_at) == stored
        return [] if is_restart else [FieldError("spec.proxy", "the edge manages its proxies", "rmctl edit edge NAME")]
    if not lookups.experiment(NODE_SERVICES):
        return [FieldError("kind", NOT_ENABLED, ENABLE, code="experimentalNotEnabled")]
    bundle_ref = Ref("bundle", ref.name, PROJECT)
    pools = [spec.pool] if spec.pool is not None else sorted(lookups.pools())
    problems = check_own_pool(spec, lookups) + _tiers(spec, pools, lookups)
    if lookups.stored(bundle_ref) is not None:
        conflict = f"already in use by {bundle_ref} in project {PROJECT}; their job names would collide"
        problems.append(FieldError("metadata.name", conflict))
    try:
        templates = read_templates(PROJECT, [template_name(ref.name, spec)], lookups)
        service_job = expand_service(ref.name, spec, templates)
    except Invalid as invalid:
        return [*problems, *invalid.errors]
    jobs = [replace(service_job, spec=service_job.spec.model_copy(update={"pool": pool})) for pool in pools]
    errors = check_secrets(bundle_ref, jobs[:1], lookups) + check_fences(jobs, lookups)
    errors += check_parameters(bundle_ref, jobs[:1], lookups) + check_conflicts(bundle_ref, jobs[:1], lookups)
    errors += [
        FieldError(field, NO_ADDRESSES) for field in dict.fromkeys(field for field, _ in list_references(jobs[:1]))
    ]
    return [
        *problems,
        *map(in_service, errors),
        *job_warnings("spec.job", service_job.spec, service_job.spec.requirements),
    ]


def _tiers(spec: NodeServiceSpec, pools: Iterable[str], lookups: Lookups) -> list[FieldError]:
    """Report tiers that none of the pools defines."""
    known = {str(tier.get("name")) for pool in pools for tier in list_items(lookups.pool(pool), "tiers")}
    return first_errors(
        not_found(f"spec.tiers[{index}]", "tier", name, known)
        for index, name in enumerate(spec.tiers)
        if known and name not in known
    )
