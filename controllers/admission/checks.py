"""Admission checks that involve other resources: references, and fields that templates must provide."""

from __future__ import annotations

import difflib
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Protocol

from rmctl.controllers.admission.dependencies import check_dependencies
from rmctl.controllers.admission.secret_references import secret_reference_problems
from rmctl.controllers.messages import counted
from rmctl.controllers.scheduling.placement_requests import asks_of
from rmctl.controllers.workloads.array_fields import change_errors
from rmctl.controllers.workloads.expansion import ExpectedJob, expand, template_names
from rmctl.controllers.workloads.service_jobs import expand_service, in_service, template_name
from rmctl.placement.devices.matching import MAX_ASKS
from rmctl.resources.canonical_json import Document
from rmctl.resources.durations import format_duration
from rmctl.resources.kinds.alert import AlertSpec
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.drain import DrainSpec
from rmctl.resources.kinds.interruption import InterruptionSpec
from rmctl.resources.kinds.job_entry import PartialRequirements, SecretKey, Work, member_name
from rmctl.resources.kinds.job_references import PREFIX, JobReference, job_references
from rmctl.resources.kinds.launch_rules import launch_warnings
from rmctl.resources.kinds.node import NodeSpec, SpareSpec
from rmctl.resources.kinds.node_service import PROJECT, NodeServiceSpec
from rmctl.resources.kinds.pool import FENCE_MARGIN_SECONDS, MIN_FENCE_SECONDS, Disconnect, PoolSpec
from rmctl.resources.kinds.reservation import ReservationSpec
from rmctl.resources.kinds.spare_pool import SparePoolSpec
from rmctl.resources.kinds.template import TemplateSpec
from rmctl.resources.kinds.webhook import WebhookSpec
from rmctl.resources.names import ROLES, Ref
from rmctl.resources.records.condition_names import CONDITION_NAMES
from rmctl.resources.records.gpu_variables import GPU_VARIABLES
from rmctl.resources.resource import Spec
from rmctl.resources.substitution import PARAMETER, RUN_TIME, reference_names
from rmctl.resources.type_patterns import is_pattern, matches
from rmctl.resources.validation import FieldError, Invalid, parse

NODE_SERVICES = "nodeServices"
NOT_ENABLED = "node services are experimental and are not enabled on this server"
ENABLE = "add experimental.nodeServices = true at the top of the `rmctl server --config` file, and restart the server"
NO_ADDRESSES = "node services cannot reference job addresses"
FENCE_MARGIN_TEXT = format_duration(FENCE_MARGIN_SECONDS)
MIN_LOST_SECONDS_TEXT = f"{FENCE_MARGIN_SECONDS + MIN_FENCE_SECONDS:g}"


class Lookups(Protocol):
    """Looks up other resources, both in the store and in the same request."""

    def pool(self, name: str) -> Document | None:
        """Return the pool's spec, or None if the pool does not exist."""
        ...

    def pools(self) -> Iterable[str]: ...

    def template(self, project: str, name: str) -> Document | None:
        """Return the template's spec, or None if the template does not exist."""
        ...

    def template_names(self) -> Iterable[str]:
        """Return the template names across all projects."""
        ...

    def bundle(self, project: str, name: str) -> Document | None:
        """Return the bundle's spec, or None if the bundle does not exist."""
        ...

    def secret(self, project: str, name: str, key: str) -> bool:
        """Return True if the secret exists and contains the key."""
        ...

    def blob(self, project: str, digest: str) -> bool:
        """Return True if the blob has been uploaded to the project."""
        ...

    def criteria(self) -> Collection[str]:
        """Return the valid ranking criteria. Empty if they are unknown, for example when validating offline."""
        ...

    def stored(self, ref: Ref) -> Spec | None:
        """Return the resource's spec before this write, or None if the resource is new."""
        ...

    def experiment(self, name: str) -> bool:
        """Return True if the experiment is enabled in the server settings."""
        ...

    def fenced_jobs(self, pool: str) -> Iterable[str]:
        """Return the pool's jobs that have `onDisconnect: stop`."""
        ...


def check(ref: Ref, spec: Spec, lookups: Lookups) -> list[str]:
    """Check a spec that has passed schema validation, and return its warnings. Raises Invalid with all errors."""
    problems: list[FieldError] = []
    warnings: list[str] = []
    match spec:
        case AlertSpec():
            problems, warnings = _alert(ref, spec, lookups)
        case BundleSpec():
            problems, warnings = _bundle(ref, spec, lookups)
        case DrainSpec() | InterruptionSpec():
            problems = _named_like_node(ref, spec, lookups)
        case NodeSpec():
            problems = _node(ref, spec, lookups)
        case NodeServiceSpec():
            problems = _node_service(ref, spec, lookups)
            warnings = list(_job_warnings("spec.job", spec.job, spec.job.requirements))
        case PoolSpec():
            problems = _lost_timeout(ref, spec, lookups) + _criteria(spec, lookups.criteria())
            warnings = [*_tiers_without_machine(spec), *launch_warnings(spec)]
        case ReservationSpec():
            problems = _pool("spec.pool", spec.pool, lookups)
        case SparePoolSpec():
            problems = _spare_pool(ref, spec, lookups)
        case TemplateSpec():
            warnings = list(_job_warnings("spec", spec, spec.requirements))
        case WebhookSpec():
            problems = _secret(ref, "spec.secret", spec.secret, lookups)
    if problems:
        raise Invalid(problems)
    return warnings


def expected_jobs(ref: Ref, spec: BundleSpec, lookups: Lookups) -> tuple[ExpectedJob, ...]:
    """Expand a bundle using the current templates. Raises Invalid if it cannot be expanded."""
    documents = {name: lookups.template(ref.project, name) for name in template_names(spec)}
    templates = {
        name: TemplateSpec.model_validate(spec_doc) for name, spec_doc in documents.items() if spec_doc is not None
    }
    return expand(ref.name, spec, templates)


def _bundle(ref: Ref, spec: BundleSpec, lookups: Lookups) -> tuple[list[FieldError], list[str]]:
    problems, warnings = check_dependencies(ref.name, spec, partial(lookups.bundle, ref.project))
    problems += _own_pool(spec, lookups) + _service_name_conflict(ref, lookups)
    problems += change_errors(spec, lookups.stored(ref))
    if spec.resilience_policy is not None:
        problems += _pool("spec.resiliencePolicy.pool", spec.resilience_policy.pool, lookups)
    try:
        jobs = expected_jobs(ref, spec, lookups)
        problems += _secrets(ref, jobs, lookups) + _fences(jobs, lookups) + _groups(jobs)
        problems += _parameters(ref, jobs, lookups) + _conflicts(ref, jobs, lookups) + _addresses(spec, jobs)
    except Invalid as invalid:
        return [*problems, *invalid.errors], []
    return problems, warnings + _awaited_jobs(ref, jobs, lookups) + _bundle_warnings(jobs)


def _bundle_warnings(jobs: Iterable[ExpectedJob]) -> list[str]:
    """Return one warning per entry and field, including fields inherited from templates."""
    warnings = (
        text for job in jobs for text in _job_warnings(f"spec.jobs[{job.entry}]", job.spec, job.spec.requirements)
    )
    return list(dict.fromkeys(warnings))


def _job_warnings(path: str, work: Work, requirements: PartialRequirements | None) -> Iterator[str]:
    """Yield warnings about settings that are valid but will not have the expected effect."""
    for field, variables in (("env", work.env), ("secretEnv", work.secret_env)):
        for name in GPU_VARIABLES:
            if name in variables:
                yield (
                    f"{path}.{field}.{name}: ignored on nodes with GPUs, where rmctl sets it to the job's GPUs; "
                    "request GPUs in requirements.devices"
                )
    if requirements is None:
        return
    cores, capacity = requirements.required_cores, requirements.required_capacity
    if cores and capacity and capacity > cores:
        yield (
            f"{path}.requirements.requiredCores: the job is pinned to {counted(cores, 'core')}, "
            f"so it cannot use the {capacity:g} vCPU of requiredCapacity; raise requiredCores, or remove it"
        )


def _service_name_conflict(ref: Ref, lookups: Lookups) -> list[FieldError]:
    """Reject a new bundle that is named after a node service, since their job names would collide."""
    service = Ref("node-service", ref.name)
    if ref.project != PROJECT or lookups.stored(service) is None or lookups.stored(ref) is not None:
        return []
    return [FieldError("metadata.name", f"already in use by {service}, whose jobs are also in project {PROJECT}")]


def _node_service(ref: Ref, spec: NodeServiceSpec, lookups: Lookups) -> list[FieldError]:
    """Validate a node service by the same rules as a bundle that contains its job."""
    if not lookups.experiment(NODE_SERVICES):
        return [FieldError("kind", NOT_ENABLED, ENABLE, code="experimentalNotEnabled")]
    bundle_ref = Ref("bundle", ref.name, PROJECT)
    pools = [spec.pool] if spec.pool is not None else sorted(lookups.pools())
    problems = _own_pool(spec, lookups) + _tiers(spec, pools, lookups)
    if lookups.stored(bundle_ref) is not None:
        conflict = f"already in use by {bundle_ref} in project {PROJECT}; their job names would collide"
        problems.append(FieldError("metadata.name", conflict))
    template = lookups.template(PROJECT, template_name(ref.name, spec))
    templates = {} if template is None else {template_name(ref.name, spec): TemplateSpec.model_validate(template)}
    try:
        service_job = expand_service(ref.name, spec, templates)
    except Invalid as invalid:
        return [*problems, *invalid.errors]
    jobs = [replace(service_job, spec=service_job.spec.model_copy(update={"pool": pool})) for pool in pools]
    errors = _secrets(bundle_ref, jobs[:1], lookups) + _fences(jobs, lookups)
    errors += _parameters(bundle_ref, jobs[:1], lookups) + _conflicts(bundle_ref, jobs[:1], lookups)
    errors += [FieldError(field, NO_ADDRESSES) for field in dict.fromkeys(field for field, _ in _references(jobs[:1]))]
    return problems + [in_service(error) for error in errors]


def _tiers(spec: NodeServiceSpec, pools: Iterable[str], lookups: Lookups) -> list[FieldError]:
    """Report tiers that none of the pools defines."""
    known = {str(tier.get("name")) for pool in pools for tier in (lookups.pool(pool) or {}).get("tiers", ())}
    return [
        _unknown(f"spec.tiers[{index}]", "tier", name, known)
        for index, name in enumerate(spec.tiers)
        if known and name not in known
    ]


def _secrets(ref: Ref, jobs: Iterable[ExpectedJob], lookups: Lookups) -> list[FieldError]:
    """Report missing secrets. All jobs of an entry use the same secrets, so only the first job is checked."""
    return [
        error
        for job in jobs
        if job.key.role == ROLES[0] and job.spec.member == 1
        for field, secret_key in job.spec.secret_keys()
        for error in _secret(ref, f"spec.jobs[{job.entry}].{field}", secret_key, lookups)
    ]


def _parameters(ref: Ref, jobs: Iterable[ExpectedJob], lookups: Lookups) -> list[FieldError]:
    """Report references to undefined parameters, except those already present in the stored spec."""
    missing = _missing_parameters(jobs)
    stored = lookups.stored(ref) if missing else None
    if isinstance(stored, BundleSpec):
        with suppress(Invalid):
            missing -= _missing_parameters(expected_jobs(ref, stored, lookups))
    paths = {job.key.job: f"spec.jobs[{job.entry}]" for job in jobs}
    errors = [
        FieldError(f"{paths[job]}.{field}", f'parameter "{name}" is not defined', f"add it to {paths[job]}.parameters")
        for job, field, name in sorted(missing)
    ]
    return list(dict.fromkeys(errors))


def _addresses(spec: BundleSpec, jobs: Iterable[ExpectedJob]) -> list[FieldError]:
    """Report references to jobs or ports that do not exist in this bundle."""
    primary = {job.key.job: job for job in jobs if job.key.role == ROLES[0]}
    entries = [entry.job_name for entry in spec.jobs]
    problems = []
    for field, reference in _references(primary.values()):
        target, known = primary.get(reference.job), entries if reference.field == "all" else list(primary)
        if reference.bundle:
            continue
        if target is None or reference.job not in known:
            problems.append(_unknown(field, "job", reference.job, known))
        elif target.spec.tasks is not None:
            problems.append(FieldError(field, f'job "{reference.job}" is an array, which has no address'))
        elif reference.field != "address" and not target.spec.requirements.reachable_ports():
            name = f"${{{PREFIX}{reference.job}.{reference.field}}}"
            remedy = f"add them to spec.jobs[{target.entry}].requirements"
            scope = " other than on 127.0.0.1" if target.spec.requirements.loopback_ports else ""
            problems.append(
                FieldError(field, f'{name} has no value: job "{reference.job}" has no requiredHostPorts{scope}', remedy)
            )
    return list(dict.fromkeys(problems))


def _references(jobs: Iterable[ExpectedJob]) -> Iterator[tuple[str, JobReference]]:
    """Yield each job reference together with its field path."""
    for job in jobs:
        for field, text in job.texts_with_references():
            yield from ((f"spec.jobs[{job.entry}].{field}", reference) for reference in job_references([text]))


def _awaited_jobs(ref: Ref, jobs: Iterable[ExpectedJob], lookups: Lookups) -> list[str]:
    """Warn about references to missing jobs in other bundles. These are not errors: the jobs may be created later."""
    warnings: dict[str, str] = {}
    for field, reference in _references(jobs):
        other = lookups.bundle(ref.project, reference.bundle) if reference.bundle else None
        name = f"{reference.bundle}/{reference.job}"
        if reference.bundle and reference.job not in _job_names(other):
            missing = f'bundle "{reference.bundle}"' if other is None else f"job {name}"
            message = f"{missing} does not exist yet; the job will wait for the address of {name}"
            warnings.setdefault(reference.key, f"{field}: {message}")
    return list(warnings.values())


def _job_names(bundle: Document | None) -> set[str]:
    entries = () if bundle is None else bundle.get("jobs", ())
    counts = {entry["jobName"]: 1 if entry.get("tasks") else int(entry.get("count", 1)) for entry in entries}
    return {member_name(name, index + 1) for name, count in counts.items() for index in range(count)}


def _missing_parameters(jobs: Iterable[ExpectedJob]) -> set[tuple[str, str, str]]:
    """Return a (job, field, parameter) tuple for each reference to an undefined parameter."""
    return {
        (job.key.job, field, name.removeprefix(PARAMETER))
        for job in jobs
        for field, text in job.texts_with_references()
        for name in reference_names(text)
        if name.startswith(PARAMETER) and name.removeprefix(PARAMETER) not in job.spec.parameters
        if job.spec.tasks is None or name.removeprefix(PARAMETER) not in job.spec.tasks.common_parameter_names
    }


def _conflicts(ref: Ref, jobs: Iterable[ExpectedJob], lookups: Lookups) -> list[FieldError]:
    """Report fields that conflict with or require another field, unless the stored spec has the same conflicts."""
    conflicts = _field_conflicts(jobs)
    stored = lookups.stored(ref) if conflicts else None
    if isinstance(stored, BundleSpec):
        with suppress(Invalid):
            conflicts = {
                location: text
                for location, text in conflicts.items()
                if location not in _field_conflicts(expected_jobs(ref, stored, lookups))
            }
    paths = {job.key.job: f"spec.jobs[{job.entry}]" for job in jobs}
    return list(
        dict.fromkeys(FieldError(f"{paths[job]}.{field}", text) for (job, field), text in sorted(conflicts.items()))
    )


def _field_conflicts(jobs: Iterable[ExpectedJob]) -> dict[tuple[str, str], str]:
    """Return the errors that involve the schedule or `secretEnv`, keyed by (job, field)."""
    conflicts = {}
    for job in jobs:
        for field, problem in secret_reference_problems(job.spec):
            conflicts[job.key.job, field] = problem
        if job.spec.schedule is None:
            for field, text in job.texts_with_references():
                if RUN_TIME in reference_names(text):
                    conflicts[job.key.job, field] = f"${{{RUN_TIME}}} is only available in jobs with a schedule"
        elif job.spec.restart_on == "always":
            conflicts[job.key.job, "restartOn"] = "`always` cannot be combined with a schedule, which restarts the job"
    return conflicts


def _fences(jobs: Iterable[ExpectedJob], lookups: Lookups) -> list[FieldError]:
    """Report jobs with `onDisconnect: stop` whose pool declares nodes lost before the job can be stopped."""
    errors = {}
    for job in jobs:
        if job.spec.on_disconnect == "stop" and not (limits := _disconnect_settings(job.spec.pool, lookups)).fences:
            pool = job.spec.pool
            problem = f"`stop` needs {FENCE_MARGIN_TEXT} before a node is declared lost, but pool {pool} has"
            hint = (
                f"set disconnect.lostSeconds to at least {MIN_LOST_SECONDS_TEXT} in pool {pool}, "
                "or use onDisconnect: hold"
            )
            path = f"spec.jobs[{job.entry}].onDisconnect"
            errors[job.entry] = FieldError(path, f"{problem} lostSeconds {limits.lost_seconds:g}", hint)
    return list(errors.values())


def _groups(jobs: Iterable[ExpectedJob]) -> list[FieldError]:
    """Report a co-located group that requests too many kinds of devices on its node."""
    paths = {job.key.job: f"spec.jobs[{job.entry}].coLocateWith" for job in jobs}
    primary = {job.key.job: job.spec for job in jobs if job.key.role == ROLES[0]}
    for name, job_spec in primary.items():
        group = [job_spec, *(primary[other] for other in job_spec.co_locate_with if other in primary)]
        request_count = sum(len(asks_of(member)) for member in group)
        if len(group) > 1 and request_count > MAX_ASKS:
            problem = f"the group requests {request_count} kinds of devices on one node; at most {MAX_ASKS} are allowed"
            return [FieldError(paths[name], problem)]
    return []


def _disconnect_settings(pool: str, lookups: Lookups) -> Disconnect:
    return Disconnect.model_validate((lookups.pool(pool) or {}).get("disconnect", {}))


def _tiers_without_machine(spec: PoolSpec) -> list[str]:
    return [
        f'spec.tiers[{index}].machine: not set, so tier "{tier.name}" launches no instances; set machine.image'
        for index, tier in enumerate(spec.tiers)
        if tier.lacks_machine
    ]


def _criteria(spec: PoolSpec, known: Collection[str]) -> list[FieldError]:
    if not known or isinstance(spec.ranking, str):
        return []
    return [
        FieldError(f"spec.ranking.levels[{index}]", f'"{name}" is not one of {", ".join(known)}')
        for index, level in enumerate(spec.ranking.levels)
        for name in level
        if name not in known
    ]


def _lost_timeout(ref: Ref, spec: PoolSpec, lookups: Lookups) -> list[FieldError]:
    fenced_jobs = () if spec.disconnect.fences else sorted(lookups.fenced_jobs(ref.name))
    if not fenced_jobs:
        return []
    problem = (
        f"must be at least {MIN_LOST_SECONDS_TEXT}: {fenced_jobs[0]} has onDisconnect `stop`, "
        f"which needs {FENCE_MARGIN_TEXT} before a node is declared lost"
    )
    return [FieldError("spec.disconnect.lostSeconds", problem, "")]


def _own_pool(spec: BundleSpec | NodeServiceSpec, lookups: Lookups) -> list[FieldError]:
    """Check `spec.pool`. If the manifest omits it, the error explains that the name is a default."""
    problems = _pool("spec.pool", spec.pool, lookups)
    if not problems or "pool" in spec.model_fields_set:
        return problems
    create = f"create the pool: rmctl init pool {spec.pool} | rmctl apply -f -"
    pools = ", ".join(sorted(lookups.pools()))
    hint = f"set spec.pool to one of {pools}, or {create}" if pools else create
    return [FieldError("spec.pool", f'not set, and the default pool "{spec.pool}" does not exist', hint)]


def _pool(path: str, name: str | None, lookups: Lookups) -> list[FieldError]:
    if name is None or lookups.pool(name) is not None:
        return []
    return [_unknown(path, "pool", name, lookups.pools())]


def _unknown(path: str, kind: str, name: str, names: Iterable[str]) -> FieldError:
    known = sorted(names)
    close_matches = difflib.get_close_matches(name, known, n=1, cutoff=0.6)
    suggestion = f" (did you mean {close_matches[0]}?)" if close_matches else ""
    return FieldError(
        path,
        f'{kind} "{name}" not found{suggestion}',
        "" if close_matches else f"{kind}s: {', '.join(known) or 'none yet'}",
    )


def _node(ref: Ref, spec: NodeSpec, lookups: Lookups) -> list[FieldError]:
    problems = _spare_templates(ref, spec, lookups)
    pool = lookups.pool(spec.pool)
    if pool is None:
        return [*_pool("spec.pool", spec.pool, lookups), *problems]
    tiers = [str(tier.get("name")) for tier in pool.get("tiers", ())]
    if spec.tier is None or spec.tier in tiers:
        return problems
    message = f'pool "{spec.pool}" has no tier "{spec.tier}"'
    return [FieldError("spec.tier", message, f"tiers: {', '.join(tiers)}"), *problems]


def _spare_templates(ref: Ref, spec: NodeSpec, lookups: Lookups) -> list[FieldError]:
    """Report a spare node's unknown templates, except those already present in the stored spec."""
    if spec.spare is None:
        return []
    problems = _templates("spec.spare", spec.spare, lookups)
    stored = lookups.stored(ref) if problems else None
    spare = stored.spare if isinstance(stored, NodeSpec) else None
    existing_errors = set() if spare is None else {error.message for error in _templates("spec.spare", spare, lookups)}
    return [error for error in problems if error.message not in existing_errors]


def _templates(path: str, spares: SpareSpec | SparePoolSpec, lookups: Lookups) -> list[FieldError]:
    """Report unknown templates in `warmFor` and `reservedFor`."""
    templates = {*lookups.template_names()} if spares.warm_for or spares.reserved_for else set()
    return [
        _unknown(f"{path}.{field}[{index}]", "template", name, templates)
        for field, names in (("warmFor", spares.warm_for), ("reservedFor", spares.reserved_for))
        for index, name in enumerate(names)
        if name not in templates
    ]


def _spare_pool(ref: Ref, spec: SparePoolSpec, lookups: Lookups) -> list[FieldError]:
    """A spare pool must be named after its pool, which guarantees at most one per pool."""
    problems = _pool("spec.pool", spec.pool, lookups)
    if spec.pool != ref.name:
        problems.append(FieldError("spec.pool", f'must be "{ref.name}", the name of the spare-pool'))
    elif not problems:
        with suppress(Invalid):  # the same request may contain an invalid pool
            problems += _spare_shape(spec, parse(PoolSpec, lookups.pool(spec.pool)))
    return problems + _templates("spec", spec, lookups)


def _spare_shape(spec: SparePoolSpec, pool: PoolSpec) -> list[FieldError]:
    """Check the shape against the pool's first elastic tier.

    If the pool has no elastic tier, its spares are self-registered nodes, so any shape is valid.
    """
    tier = pool.elastic_tier
    if tier is None:
        return []
    types, patterns = [shape.instance_type for shape in tier.candidate_instance_types], tier.instance_types
    tier_label = f"tier {tier.name}, the first elastic tier in pool {spec.pool}"
    problems = []
    is_selected = matches(spec.shape.instance_type, patterns) and not is_pattern(spec.shape.instance_type)
    if spec.shape.instance_type not in types and not is_selected:
        message = (
            f'"{spec.shape.instance_type}" is not an instance type of {tier_label}: {", ".join((*types, *patterns))}'
        )
        problems.append(FieldError("spec.shape.instanceType", message))
    if tier.region not in (None, spec.shape.region):
        message = f'"{spec.shape.region}" is not the region of {tier_label}: {tier.region}'
        problems.append(FieldError("spec.shape.region", message))
    return problems


def _alert(ref: Ref, spec: AlertSpec, lookups: Lookups) -> tuple[list[FieldError], list[str]]:
    """Unknown conditions and reasons only produce warnings, because custom kinds can define their own."""
    problems = [
        error
        for index, receiver in enumerate(spec.to)
        if receiver.url is not None
        for error in _secret(ref, f"spec.to[{index}].url", receiver.url, lookups)
    ]
    return problems, [_unknown_condition(name) for name in spec.after if name not in CONDITION_NAMES]


def _unknown_condition(name: str) -> str:
    close_matches = difflib.get_close_matches(name, sorted(CONDITION_NAMES), n=1, cutoff=0.6)
    suggestion = f" (did you mean {close_matches[0]}?)" if close_matches else ""
    return f"spec.after.{name}: no built-in kind has this condition or reason{suggestion}"


def _secret(ref: Ref, path: str, secret_key: SecretKey, lookups: Lookups) -> list[FieldError]:
    if lookups.secret(ref.project, secret_key.secret, secret_key.key):
        return []
    problem = f"secret not found: {secret_key.secret} has no key {secret_key.key}"
    return [FieldError(path, problem, f"rmctl secret set {secret_key.secret} {secret_key.key}")]


def _named_like_node(ref: Ref, spec: DrainSpec | InterruptionSpec, lookups: Lookups) -> list[FieldError]:
    """A drain or interruption must be named after its node, which guarantees at most one of each per node."""
    if spec.node != ref.name:
        return [FieldError("spec.node", f'must be "{ref.name}", the name of the {ref.kind}')]
    if lookups.stored(ref) is None and lookups.stored(Ref("node", spec.node)) is None:
        return [FieldError("spec.node", f'node "{spec.node}" not found', "rmctl get nodes")]
    return []
