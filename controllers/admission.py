"""Checks a resource against others before it is stored: references, and fields that templates must provide."""

from __future__ import annotations

import difflib
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Protocol

from rmctl.controllers.expansion import Expected, expand, template_names
from rmctl.controllers.messages import counted
from rmctl.controllers.placement_requests import asks_of
from rmctl.controllers.service_jobs import expand_service, in_service, template_name
from rmctl.placement.devices.matching import MOST_ASKS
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
from rmctl.resources.kinds.pool import FENCE_MARGIN_SECONDS, LEAST_FENCE_SECONDS, Disconnect, PoolSpec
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
NOT_ENABLED = "node services are an experiment that this server does not have enabled"
ENABLE = "add experimental.nodeServices = true at the top of the file of `rmctl server --config`, and restart it"
NO_ADDRESSES = "node services cannot use addresses of jobs"
MARGIN = format_duration(FENCE_MARGIN_SECONDS)
LEAST = f"{FENCE_MARGIN_SECONDS + LEAST_FENCE_SECONDS:g}"


class Lookups(Protocol):
    """The other resources: those in the store, and those in the same request."""

    def pool(self, name: str) -> Document | None:
        """The spec of a pool."""
        ...

    def pools(self) -> Iterable[str]: ...

    def template(self, project: str, name: str) -> Document | None:
        """The spec of a template."""
        ...

    def template_names(self) -> Iterable[str]:
        """The names of the templates of all projects."""
        ...

    def bundle(self, project: str, name: str) -> Document | None:
        """The spec of a bundle."""
        ...

    def secret(self, project: str, name: str, key: str) -> bool:
        """Whether a secret has this key."""
        ...

    def criteria(self) -> Collection[str]:
        """The names that are valid in a ranking; empty if they are unknown, as without a server."""
        ...

    def stored(self, ref: Ref) -> Spec | None:
        """The spec of a resource before this write; None for a new one."""
        ...

    def experiment(self, name: str) -> bool:
        """Whether the settings of the server enable this experiment."""
        ...

    def fenced(self, pool: str) -> Iterable[str]:
        """Jobs in a pool whose `onDisconnect` is `stop`."""
        ...


def check(ref: Ref, spec: Spec, lookups: Lookups) -> list[str]:
    """The warnings about a spec that already has the right shape. Raises Invalid with every problem."""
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
            problems = _patience(ref, spec, lookups) + _criteria(spec, lookups.criteria())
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


def expected(ref: Ref, spec: BundleSpec, lookups: Lookups) -> tuple[Expected, ...]:
    """Expand a bundle with the present templates. Raises Invalid."""
    found = {name: lookups.template(ref.project, name) for name in template_names(spec)}
    templates = {name: TemplateSpec.model_validate(one) for name, one in found.items() if one is not None}
    return expand(ref.name, spec, templates)


def _bundle(ref: Ref, spec: BundleSpec, lookups: Lookups) -> tuple[list[FieldError], list[str]]:
    problems = _own_pool(spec, lookups) + _name_of_service(ref, lookups)
    if spec.resilience_policy is not None:
        problems += _pool("spec.resiliencePolicy.pool", spec.resilience_policy.pool, lookups)
    try:
        jobs = expected(ref, spec, lookups)
        problems += _secrets(ref, jobs, lookups) + _fences(jobs, lookups) + _groups(jobs)
        problems += _parameters(ref, jobs, lookups) + _schedules(ref, jobs, lookups) + _addresses(spec, jobs)
    except Invalid as invalid:
        return [*problems, *invalid.errors], []
    return problems, _awaited_jobs(ref, jobs, lookups) + _bundle_warnings(jobs)


def _bundle_warnings(jobs: Iterable[Expected]) -> list[str]:
    """One warning per entry and field. The jobs include what their templates supply."""
    warnings = (
        text for job in jobs for text in _job_warnings(f"spec.jobs[{job.entry}]", job.spec, job.spec.requirements)
    )
    return list(dict.fromkeys(warnings))


def _job_warnings(path: str, work: Work, requirements: PartialRequirements | None) -> Iterator[str]:
    """Settings that are valid, but do not have the effect that they suggest."""
    for field, variables in (("env", work.env), ("secretEnv", work.secret_env)):
        for name in GPU_VARIABLES:
            if name in variables:
                yield (
                    f"{path}.{field}.{name}: ignored on nodes with GPUs, where rmctl sets it to the job's own; "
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


def _name_of_service(ref: Ref, lookups: Lookups) -> list[FieldError]:
    """The jobs of a node service are named like those of a bundle in its project."""
    service = Ref("node-service", ref.name)
    if ref.project != PROJECT or lookups.stored(service) is None or lookups.stored(ref) is not None:
        return []
    return [FieldError("metadata.name", f"{service} has this name, and its jobs are in project {PROJECT} too")]


def _node_service(ref: Ref, spec: NodeServiceSpec, lookups: Lookups) -> list[FieldError]:
    """The same rules as for a bundle with its job."""
    if not lookups.experiment(NODE_SERVICES):
        return [FieldError("kind", NOT_ENABLED, ENABLE, code="experimentalNotEnabled")]
    twin = Ref("bundle", ref.name, PROJECT)
    pools = [spec.pool] if spec.pool is not None else sorted(lookups.pools())
    problems = _own_pool(spec, lookups) + _tiers(spec, pools, lookups)
    if lookups.stored(twin) is not None:
        problems.append(FieldError("metadata.name", f"{twin} in project {PROJECT} has this name, and its jobs too"))
    template = lookups.template(PROJECT, template_name(ref.name, spec))
    templates = {} if template is None else {template_name(ref.name, spec): TemplateSpec.model_validate(template)}
    try:
        made = expand_service(ref.name, spec, templates)
    except Invalid as invalid:
        return [*problems, *invalid.errors]
    jobs = [replace(made, spec=made.spec.model_copy(update={"pool": pool})) for pool in pools]
    found = _secrets(twin, jobs[:1], lookups) + _fences(jobs, lookups)
    found += _parameters(twin, jobs[:1], lookups) + _schedules(twin, jobs[:1], lookups)
    found += [FieldError(field, NO_ADDRESSES) for field in dict.fromkeys(field for field, _ in _references(jobs[:1]))]
    return problems + [in_service(error) for error in found]


def _tiers(spec: NodeServiceSpec, pools: Iterable[str], lookups: Lookups) -> list[FieldError]:
    """Tiers that none of the pools has."""
    known = {str(tier.get("name")) for pool in pools for tier in (lookups.pool(pool) or {}).get("tiers", ())}
    return [
        _unknown(f"spec.tiers[{index}]", "tier", name, known)
        for index, name in enumerate(spec.tiers)
        if known and name not in known
    ]


def _secrets(ref: Ref, jobs: Iterable[Expected], lookups: Lookups) -> list[FieldError]:
    """Secrets that do not exist. All jobs of an entry get the same, so only the first is checked."""
    return [
        error
        for job in jobs
        if job.key.role == ROLES[0] and job.spec.member == 1
        for field, where in job.spec.secret_keys()
        for error in _secret(ref, f"spec.jobs[{job.entry}].{field}", where, lookups)
    ]


def _parameters(ref: Ref, jobs: Iterable[Expected], lookups: Lookups) -> list[FieldError]:
    """References to parameters that a job does not have, unless its stored spec has the same ones."""
    missing = _missing_parameters(jobs)
    stored = lookups.stored(ref) if missing else None
    if isinstance(stored, BundleSpec):
        with suppress(Invalid):
            missing -= _missing_parameters(expected(ref, stored, lookups))
    places = {job.key.job: f"spec.jobs[{job.entry}]" for job in jobs}
    found = [
        FieldError(f"{places[job]}.{field}", f'no parameter "{name}"', f"add it to {places[job]}.parameters")
        for job, field, name in sorted(missing)
    ]
    return list(dict.fromkeys(found))


def _addresses(spec: BundleSpec, jobs: Iterable[Expected]) -> list[FieldError]:
    """References to jobs that this bundle does not have, and to ports that they do not have."""
    primary = {job.key.job: job for job in jobs if job.key.role == ROLES[0]}
    entries = [entry.job_name for entry in spec.jobs]
    problems = []
    for field, reference in _references(primary.values()):
        target, known = primary.get(reference.job), entries if reference.field == "all" else list(primary)
        if reference.bundle:
            continue
        if target is None or reference.job not in known:
            problems.append(_unknown(field, "job", reference.job, known))
        elif reference.field != "address" and not target.spec.requirements.host_ports:
            name = f"${{{PREFIX}{reference.job}.{reference.field}}}"
            remedy = f"add them to spec.jobs[{target.entry}].requirements"
            problems.append(
                FieldError(field, f'{name} has no value: job "{reference.job}" has no requiredHostPorts', remedy)
            )
    return list(dict.fromkeys(problems))


def _references(jobs: Iterable[Expected]) -> Iterator[tuple[str, JobReference]]:
    """The references to jobs, each with the path of its field."""
    for job in jobs:
        for field, text in job.texts_with_references():
            yield from ((f"spec.jobs[{job.entry}].{field}", found) for found in job_references([text]))


def _awaited_jobs(ref: Ref, jobs: Iterable[Expected], lookups: Lookups) -> list[str]:
    """Warnings about references to jobs of other bundles that do not exist: they may come later."""
    found: dict[str, str] = {}
    for field, reference in _references(jobs):
        other = lookups.bundle(ref.project, reference.bundle) if reference.bundle else None
        name = f"{reference.bundle}/{reference.job}"
        if reference.bundle and reference.job not in _job_names(other):
            missing = f'bundle "{reference.bundle}"' if other is None else f"job {name}"
            waits = f"there is no {missing} yet; the job waits for the address of {name}"
            found.setdefault(reference.key, f"{field}: {waits}")
    return list(found.values())


def _job_names(bundle: Document | None) -> set[str]:
    entries = () if bundle is None else bundle.get("jobs", ())
    return {member_name(entry["jobName"], at + 1) for entry in entries for at in range(int(entry.get("count", 1)))}


def _missing_parameters(jobs: Iterable[Expected]) -> set[tuple[str, str, str]]:
    """(job, field, parameter)"""
    return {
        (job.key.job, field, name.removeprefix(PARAMETER))
        for job in jobs
        for field, text in job.texts_with_references()
        for name in reference_names(text)
        if name.startswith(PARAMETER) and name.removeprefix(PARAMETER) not in job.spec.parameters
    }


def _schedules(ref: Ref, jobs: Iterable[Expected], lookups: Lookups) -> list[FieldError]:
    """Fields that contradict a schedule or the lack of one, unless the stored spec has the same ones."""
    found = _contradictions(jobs)
    stored = lookups.stored(ref) if found else None
    if isinstance(stored, BundleSpec):
        with suppress(Invalid):
            found = {
                place: text
                for place, text in found.items()
                if place not in _contradictions(expected(ref, stored, lookups))
            }
    places = {job.key.job: f"spec.jobs[{job.entry}]" for job in jobs}
    return list(
        dict.fromkeys(FieldError(f"{places[job]}.{field}", text) for (job, field), text in sorted(found.items()))
    )


def _contradictions(jobs: Iterable[Expected]) -> dict[tuple[str, str], str]:
    """The problem by (job, field)."""
    found = {}
    for job in jobs:
        if job.spec.schedule is None:
            for field, text in job.texts_with_references():
                if RUN_TIME in reference_names(text):
                    found[job.key.job, field] = f"${{{RUN_TIME}}} has a value only in jobs with a schedule"
        elif job.spec.restart_on == "always":
            found[job.key.job, "restartOn"] = "always contradicts the schedule, which starts the job again"
    return found


def _fences(jobs: Iterable[Expected], lookups: Lookups) -> list[FieldError]:
    """Jobs with onDisconnect `stop` in a pool that counts nodes as lost too early for it."""
    found = {}
    for job in jobs:
        limits = _limits(job.spec.pool, lookups)
        if job.spec.on_disconnect == "stop" and not limits.fences:
            problem = f"`stop` needs {MARGIN} before a node is lost, but lostSeconds of pool {job.spec.pool} is"
            cure = f"disconnect.lostSeconds of pool {job.spec.pool}: at least {LEAST}; or onDisconnect: hold"
            path = f"spec.jobs[{job.entry}].onDisconnect"
            found[job.entry] = FieldError(path, f"{problem} {limits.lost_seconds:g}", cure)
    return list(found.values())


def _groups(jobs: Iterable[Expected]) -> list[FieldError]:
    """A co-located group that requests too many kinds of devices from its one node."""
    places = {job.key.job: f"spec.jobs[{job.entry}].coLocateWith" for job in jobs}
    primary = {job.key.job: job.spec for job in jobs if job.key.role == ROLES[0]}
    for name, own in primary.items():
        group = [own, *(primary[other] for other in own.co_locate_with if other in primary)]
        asks = sum(len(asks_of(one)) for one in group)
        if len(group) > 1 and asks > MOST_ASKS:
            problem = f"the group requests {asks} kinds of devices on one node; at most {MOST_ASKS} are allowed"
            return [FieldError(places[name], problem)]
    return []


def _limits(pool: str, lookups: Lookups) -> Disconnect:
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


def _patience(ref: Ref, spec: PoolSpec, lookups: Lookups) -> list[FieldError]:
    held = () if spec.disconnect.fences else sorted(lookups.fenced(ref.name))
    if not held:
        return []
    problem = f"must be at least {LEAST}: {held[0]} has onDisconnect `stop`, which needs {MARGIN} before a node is lost"
    return [FieldError("spec.disconnect.lostSeconds", problem, "")]


def _own_pool(spec: BundleSpec | NodeServiceSpec, lookups: Lookups) -> list[FieldError]:
    """A manifest that omits `pool` never mentions the missing pool, so the error says where its name comes from."""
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
    near = difflib.get_close_matches(name, known, n=1, cutoff=0.6)
    guess = f" (did you mean {near[0]}?)" if near else ""
    return FieldError(path, f'no {kind} "{name}"{guess}', "" if near else f"{kind}s: {', '.join(known) or 'none yet'}")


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
    """Unknown templates of a spare node, unless its stored spec has the same ones."""
    if spec.spare is None:
        return []
    problems = _templates("spec.spare", spec.spare, lookups)
    stored = lookups.stored(ref) if problems else None
    spare = stored.spare if isinstance(stored, NodeSpec) else None
    kept = set() if spare is None else {error.message for error in _templates("spec.spare", spare, lookups)}
    return [error for error in problems if error.message not in kept]


def _templates(path: str, spares: SpareSpec | SparePoolSpec, lookups: Lookups) -> list[FieldError]:
    """Unknown templates in `warmFor` and `reservedFor`."""
    templates = {*lookups.template_names()} if spares.warm_for or spares.reserved_for else set()
    return [
        _unknown(f"{path}.{field}[{index}]", "template", name, templates)
        for field, names in (("warmFor", spares.warm_for), ("reservedFor", spares.reserved_for))
        for index, name in enumerate(names)
        if name not in templates
    ]


def _spare_pool(ref: Ref, spec: SparePoolSpec, lookups: Lookups) -> list[FieldError]:
    """The name makes sure that a pool has one spare pool at most."""
    problems = _pool("spec.pool", spec.pool, lookups)
    if spec.pool != ref.name:
        problems.append(FieldError("spec.pool", f'must be "{ref.name}", the name of the spare-pool'))
    elif not problems:
        with suppress(Invalid):  # a pool with errors of its own, in the same request
            problems += _spare_shape(spec, parse(PoolSpec, lookups.pool(spec.pool)))
    return problems + _templates("spec", spec, lookups)


def _spare_shape(spec: SparePoolSpec, pool: PoolSpec) -> list[FieldError]:
    """A pool that starts no machines takes any: only its registered nodes can be spares."""
    tier = pool.elastic_tier
    if tier is None:
        return []
    types, patterns = [shape.instance_type for shape in tier.candidate_instance_types], tier.instance_types
    where = f"of tier {tier.name}, the first elastic one of pool {spec.pool}"
    problems = []
    is_selected = matches(spec.shape.instance_type, patterns) and not is_pattern(spec.shape.instance_type)
    if spec.shape.instance_type not in types and not is_selected:
        message = f'"{spec.shape.instance_type}" is not one {where}: {", ".join((*types, *patterns))}'
        problems.append(FieldError("spec.shape.instanceType", message))
    if tier.region not in (None, spec.shape.region):
        message = f'"{spec.shape.region}" is not that {where}: {tier.region}'
        problems.append(FieldError("spec.shape.region", message))
    return problems


def _alert(ref: Ref, spec: AlertSpec, lookups: Lookups) -> tuple[list[FieldError], list[str]]:
    """Definitions can have conditions and reasons of their own, so unknown ones are only warned of."""
    problems = [
        error
        for index, one in enumerate(spec.to)
        if one.url is not None
        for error in _secret(ref, f"spec.to[{index}].url", one.url, lookups)
    ]
    return problems, [_unknown_condition(name) for name in spec.after if name not in CONDITION_NAMES]


def _unknown_condition(name: str) -> str:
    near = difflib.get_close_matches(name, sorted(CONDITION_NAMES), n=1, cutoff=0.6)
    guess = f" (did you mean {near[0]}?)" if near else ""
    return f"spec.after.{name}: no built-in kind has this condition or reason{guess}"


def _secret(ref: Ref, path: str, where: SecretKey, lookups: Lookups) -> list[FieldError]:
    if lookups.secret(ref.project, where.secret, where.key):
        return []
    problem = f"secret not found: {where.secret} has no key {where.key}"
    return [FieldError(path, problem, f"rmctl secret set {where.secret} {where.key}")]


def _named_like_node(ref: Ref, spec: DrainSpec | InterruptionSpec, lookups: Lookups) -> list[FieldError]:
    """The name makes sure that a node has one drain and one interruption at most."""
    if spec.node != ref.name:
        return [FieldError("spec.node", f'must be "{ref.name}", the name of the {ref.kind}')]
    if lookups.stored(ref) is None and lookups.stored(Ref("node", spec.node)) is None:
        return [FieldError("spec.node", f'no node "{spec.node}"', "rmctl get nodes")]
    return []
