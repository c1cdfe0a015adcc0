"""Expands a bundle into its jobs: one for each copy and entry, with templates, overrides and rules applied."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import pairwise
from typing import Any, NamedTuple

from rmctl.controllers.members import member_document, probe_problem
from rmctl.resources.canonical_json import Document, digest_of, fingerprint, without
from rmctl.resources.defaults import over_template, with_defaults
from rmctl.resources.instants import latest, rfc3339
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.job import JobSpec
from rmctl.resources.kinds.job_entry import GivenWork, JobEntry, host_port, member_name
from rmctl.resources.kinds.job_files import JobFile, each_field, filled_texts, nesting_problem, stored
from rmctl.resources.kinds.job_references import READY, JobReference, job_references
from rmctl.resources.kinds.template import TemplateSpec
from rmctl.resources.labels import SCHEDULE_LABEL, USES_OTHERS, uses_label
from rmctl.resources.names import ROLES, JobKey
from rmctl.resources.substitution import OWN_PORT, reference_names
from rmctl.resources.validation import FieldError, Invalid, parse

INSTANCE_FINALIZER = "rmctl/instance"
"""Stays on a job until none of its instances can be alive."""
JOBS_FINALIZER = "rmctl/jobs"
"""Stays on a bundle or a node service until all of its jobs are deleted."""
BUNDLE_LABEL = "rmctl/bundle"
ROLE_LABEL = "rmctl/role"
JOB_LABEL = "rmctl/job"
TEMPLATE_LABEL = "rmctl/template"
LEGACY_RUN_KEEP_MIB = 2048
RULES = (
    "jobName",
    "template",
    "count",
    "coLocateWith",
    "separateFrom",
    "exclusive",
    "singleUse",
    "runToCompletion",
    "startDateTime",
)
PROCESS = {"command", "image", "container", "working_dir", "env", "secret_env", "parameters", "restarted_at", "node"}
POLICY = {"essential", "on_runtime_failure", "max_restarts_per_hour"}
"""Requirements about failures: changing them does not restart a running instance."""

MOST_FINGERPRINTS = 4096
_fingerprints: dict[int, tuple[JobSpec, str]] = {}
"""Run fingerprints by the identity of the spec, which is frozen and is kept here so that its id stays its own."""


@dataclass(frozen=True)
class Expected:
    """A job that should exist. `document` is its spec without defaults; `entry` is the index of its entry."""

    key: JobKey
    entry: int
    document: Document
    spec: JobSpec
    labels: Mapping[str, str]
    texts: Mapping[str, str] = field(default_factory=dict)
    """The texts of all files of the bundle, by digest."""

    def texts_with_references(self) -> Iterator[tuple[str, str]]:
        """Field and text wherever `${…}` is replaced."""
        yield from self.spec.texts_with_references()
        for path, file in self.spec.files.items():
            if file.fill and file.digest is not None:
                yield from filled_texts(path, self.texts[file.digest], file.each)

    @cached_property
    def references(self) -> tuple[JobReference, ...]:
        """The other jobs whose addresses its texts contain."""
        ready_lists = {each_field(path) for path, file in self.spec.files.items() if file.ready}
        references = (
            reference._replace(field=READY) if field in ready_lists else reference
            for field, text in self.texts_with_references()
            for reference in job_references([text])
        )
        return tuple(dict.fromkeys(references))


def template_names(spec: BundleSpec) -> tuple[str, ...]:
    """The templates that a bundle would read, whether they exist or not."""
    return tuple(dict.fromkeys(map(_template, spec.jobs)))


def expand(name: str, spec: BundleSpec, templates: Mapping[str, TemplateSpec]) -> tuple[Expected, ...]:
    """The jobs of a bundle, the primary's first, each copy in the order of the entries.

    Raises Invalid with every problem that appears once templates and rules are applied.
    """
    errors: list[FieldError] = []
    merged: list[Document] = []
    texts: dict[str, str] = {}
    for index, entry in enumerate(spec.jobs):
        template = templates.get(_template(entry))
        if entry.template is not None and template is None:
            errors.append(FieldError(f"spec.jobs[{index}].template", f'no template "{entry.template}"'))
        texts |= {digest_of(text): text for given in (entry, template) if given is not None for text in given.texts}
        merged.append(_merged(entry, template))
        if not merged[index].get("command") and not merged[index].get("image"):
            problem = f'required (no template "{_template(entry)}" gives one)'
            errors.append(FieldError(f"spec.jobs[{index}].command", problem))
        found = probe_problem(entry, merged[index])
        if found is not None:
            errors.append(FieldError(f"spec.jobs[{index}].{found[0]}", found[1]))
    rules = _Rules(*_rules_of_jobs(spec))
    expected = [
        made
        for role in ROLES[: spec.replica_count]
        for index, entry in enumerate(spec.jobs)
        for member in range(1, entry.count + 1)
        if (made := _job(name, role, spec, index, member, merged[index], rules, errors)) is not None
    ]
    expected = [_with_user_labels(replace(made, texts=texts) if texts else made) for made in expected]
    errors += [error for made in expected for error in _without_port(made)]
    ports = {made.key.job: made.spec.requirements.host_ports for made in expected}
    errors += problems(spec, ports, rules.together)
    if errors:
        raise Invalid(list(dict.fromkeys(errors)))
    return tuple(expected)


class Interruptions(NamedTuple):
    """The existing jobs that a change of their bundle restarts, and those that it ends."""

    restarts: tuple[JobKey, ...]
    ends: tuple[JobKey, ...]


def interruptions(
    existing: Mapping[JobKey, JobSpec], wanted: Iterable[Expected], runs: Mapping[JobKey, str] | None = None
) -> Interruptions:
    """A job ends if the bundle has no such job any more, or if it is stopped and would need a restart.

    `runs` has the run fingerprints of the present instances.
    """
    specs, runs = {made.key: made.spec for made in wanted}, runs or {}
    changed = [
        key for key, spec in specs.items() if key in existing and restarts(existing[key], spec, runs.get(key, ""))
    ]
    rest = {key for key in changed if not existing[key].active or specs[key].schedule is not None}
    ends = [key for key in existing if key not in specs or key in rest]
    return Interruptions(tuple(key for key in changed if key not in ends), tuple(ends))


def restarts(now: JobSpec, wanted: JobSpec, run: str = "") -> bool:
    """Whether the wanted spec ends the present instance. A run by the clock finishes as it began.

    `run` is the run fingerprint of the instance. It is not that of `now` while the image of `now` is being pulled.
    """
    return another_run(now, wanted, run) and not (now.by_clock and wanted.by_clock)


def another_run(now: JobSpec, wanted: JobSpec, run: str = "") -> bool:
    """Whether the wanted spec restarts the instance. An earlier restart of the job alone is not undone."""
    restarted = latest((now.restarted_at, wanted.restarted_at))
    return run_fingerprint(wanted.model_copy(update={"restarted_at": restarted})) not in (run_fingerprint(now), run)


def _merged(entry: JobEntry, template: TemplateSpec | None) -> Document:
    """An entry merged over its template, with the default requirements, its images, and its files by digest."""
    given = {} if template is None else _as_given(template, _template(entry))
    document = with_defaults(over_template(without(_as_given(entry), *RULES), given))
    images = [*given.get("images", ()), *filter(None, [document.get("image")])]
    return {**document, **({"images": list(dict.fromkeys(images))} if images else {})}


def _as_given(work: GivenWork, template: str | None = None) -> Document:
    """The fields that an entry or a template sets, with its files in the form that jobs store."""
    document = work.model_dump(mode="json", by_alias=True, exclude_unset=True, exclude_none=True, exclude={"files"})
    files = {path: _written(stored(source, template)) for path, source in work.files.items()}
    return {**document, **({"files": files} if files else {})}


def _template(entry: JobEntry) -> str:
    """The name of the template that the entry uses, if there is one."""
    return entry.template or entry.job_name


def _written(file: JobFile) -> Document:
    return file.model_dump(mode="json", by_alias=True, exclude_defaults=True)


class _Rules(NamedTuple):
    """By job: those on its node, itself included, and those on other nodes."""

    together: Mapping[str, frozenset[str]]
    separate: Mapping[str, frozenset[str]]


def _rules_of_jobs(spec: BundleSpec) -> _Rules:
    """A rule that names an entry means all of its jobs. Without such a rule they need not share a node."""
    members = {entry.job_name: entry.members for entry in spec.jobs}
    joined, separated = groups(spec), separated_jobs(spec)
    together, separate = {}, {}
    for name, own in members.items():
        shared = _members_of(joined[name], members) if len(joined[name]) > 1 else frozenset()
        others = _members_of(separated[name], members)
        together.update({job: shared | {job} for job in own})
        separate.update({job: others - {job} for job in own})
    return _Rules(together, separate)


def _members_of(entries: Iterable[str], members: Mapping[str, tuple[str, ...]]) -> frozenset[str]:
    return frozenset(job for entry in entries for job in members[entry])


def _job(
    bundle: str,
    role: str,
    spec: BundleSpec,
    index: int,
    member: int,
    merged: Document,
    rules: _Rules,
    errors: list[FieldError],
) -> Expected | None:
    backup = role == "backup"
    entry = spec.jobs[index]
    key = JobKey(bundle, role, member_name(entry.job_name, member))
    try:
        merged = member_document(entry, merged, member)
    except ValueError as problem:
        errors.append(FieldError(f"spec.jobs[{index}].requirements.requiredHostPorts", str(problem)))
        return None
    overrides = merged.get("backupParameterOverrides", {}) if backup else {}
    parameters = {**merged.get("parameters", {}), **overrides}
    requirements = dict(merged["requirements"])
    if backup and spec.resilience_policy is not None and not spec.resilience_policy.essential:
        requirements["essential"] = False
    document: Document = {
        **_tidy(without(merged, "backupParameterOverrides", "parameters", "requirements")),
        "bundle": key.bundle,
        "role": key.role,
        "index": int(backup),
        "pool": _pool(spec, backup=backup),
        "jobName": key.job,
        "template": entry.template or entry.job_name,
        "requirements": _tidy(requirements),
        **({"parameters": parameters} if parameters else {}),
        **_from_bundle(spec, entry, key.job, rules, backup=backup),
    }
    try:
        parsed = parse(JobSpec, document, path=f"spec.jobs[{index}]")
    except Invalid as invalid:
        errors.extend(invalid.errors)
        return None
    found = [*_without_image(parsed), *_misplaced_files(parsed)]
    if parsed.run_to_completion and parsed.restart_on == "always":
        found.append(("runToCompletion", "true cannot be combined with restartOn: always, which never completes"))
    errors.extend(FieldError(f"spec.jobs[{index}].{field}", problem) for field, problem in found)
    labels = {
        BUNDLE_LABEL: key.bundle,
        ROLE_LABEL: key.role,
        JOB_LABEL: key.job,
        TEMPLATE_LABEL: document["template"],
        **({SCHEDULE_LABEL: "true"} if parsed.by_clock else {}),
    }
    return Expected(key, index, document, parsed, labels)


def _with_user_labels(made: Expected) -> Expected:
    """With a label for each other bundle whose jobs it refers to: those wake this one when they move."""
    others = {uses_label(one.bundle): "true" for one in made.references if one.bundle}
    return replace(made, labels={**made.labels, USES_OTHERS: "true", **others}) if others else made


def _without_port(made: Expected) -> Iterator[FieldError]:
    """Texts that contain the port of a job that has none."""
    if not made.spec.requirements.required_host_ports:
        for field, text in made.texts_with_references():
            if OWN_PORT in reference_names(text):
                problem = f"${{{OWN_PORT}}} has no value: the job has no requiredHostPorts"
                yield FieldError(f"spec.jobs[{made.entry}].{field}", problem)


def _without_image(spec: JobSpec) -> Iterator[tuple[str, str]]:
    """Fields that are of no use to this job, since only containers have them."""
    mapped = [port for port in spec.requirements.required_host_ports if port != host_port(port)]
    if spec.image is None:
        if spec.container is not None:
            yield "container", "goes with an image"
        if spec.working_dir.startswith("/"):
            yield "workingDir", "must stay inside the job directory; an absolute path goes with an image"
        if mapped:
            yield "requirements.requiredHostPorts", f'"{mapped[0]}" has a port inside of a container: it needs an image'
    elif mapped and spec.container is not None and spec.container.network == "host":
        yield "requirements.requiredHostPorts", f'"{mapped[0]}": with container.network host, both ports are the same'


def _misplaced_files(spec: JobSpec) -> Iterator[tuple[str, str]]:
    """Files that do not go together, or not with this kind of job."""
    problem = nesting_problem(spec.files)
    if problem is not None:
        yield "files", problem
    for path, file in spec.files.items():
        if file.ready and spec.reload_signal is None:
            yield (
                f"files.{path}.ready",
                "true requires reloadSignal (HUP, USR1 or USR2), which announces a changed list",
            )
        if path.startswith("/") and spec.image is None:
            yield "files", f'"{path}" must be relative to the job directory; an absolute path goes with an image'
        elif spec.container is not None and path in spec.container.volumes:
            yield "files", f'"{path}" is a volume of the container already'


def _from_bundle(spec: BundleSpec, entry: JobEntry, job: str, rules: _Rules, *, backup: bool) -> Document:
    """The fields that the bundle sets on each job, and the combined rules of the entry, without defaults."""
    restarted_at = spec.restarted_at if entry.schedule is None else None  # no restart of a bundle starts a run
    start = entry.start_date_time or (None if spec.start_date_time is None else rfc3339(spec.start_date_time))
    fields: Document = {
        "startDateTime": start,
        "restartedAt": None if restarted_at is None else rfc3339(restarted_at),
        "onLaunch": _unless("avoidSpare", spec.on_launch),
        "overrideReservation": spec.override_reservation or None,
        "priority": spec.priority or None,
        "forbid": _forbidden(spec) if backup else None,
        "sameAz": _unless("soft", spec.intra_replica_placement.same_az),
        "coLocateWith": sorted(rules.together[job] - {job}) or None,
        "separateFrom": sorted(rules.separate[job]) or None,
        "exclusive": entry.exclusive or None,
        "singleUse": entry.single_use or None,
        "runToCompletion": entry.run_to_completion or _is_legacy_run(spec, entry) or None,
    }
    return {field: value for field, value in fields.items() if value is not None}


def _is_legacy_run(spec: BundleSpec, entry: JobEntry) -> bool:
    """Whether the bundle has exactly the shape sent by `rmctl run` clients that predate `runToCompletion`.

    An explicit `runToCompletion` rules it out.
    """
    if entry.job_name != "run" or len(spec.jobs) != 1 or spec.delete_after_seconds is None:
        return False
    given = entry.model_dump(mode="json", by_alias=True, exclude_unset=True)
    return (
        given.keys() <= {"jobName", "command", "image", "node", "env", "log", "requirements"}
        and given.get("log") == {"keepMiB": LEGACY_RUN_KEEP_MIB}
        and (given.get("requirements") or {}).get("onRuntimeFailure") == "drop"
    )


def _pool(spec: BundleSpec, *, backup: bool) -> str:
    own = spec.resilience_policy.pool if backup and spec.resilience_policy is not None else None
    return own or spec.pool


def _forbidden(spec: BundleSpec) -> Document | None:
    policy = spec.resilience_policy
    if policy is None:
        return None
    flags = {"sameNode": policy.same_node, "sameAz": policy.same_az, "sameCloud": policy.same_cloud}
    return {flag: value for flag, value in flags.items() if value == "forbid"} or None


def _unless(default: str, value: str) -> str | None:
    return None if value == default else value


def _tidy(document: Document) -> Document:
    """Write whole floats as integers."""
    return {name: _plain(value) for name, value in document.items()}


def _plain(value: Any) -> Any:
    match value:
        case float() if value.is_integer():
            return int(value)
        case dict():
            return _tidy(value)
        case list():
            return [_plain(item) for item in value]
        case _:
            return value


def groups(spec: BundleSpec) -> dict[str, frozenset[str]]:
    """All jobs that share a node, by job name and including the job itself.

    `coLocateWith` binds both sides and chains; `sameNodeDefault` chains the entries that state neither rule.
    """
    members = {entry.job_name: frozenset({entry.job_name}) for entry in spec.jobs}
    for one, other in _bonds(spec):
        joined = members[one] | members[other]
        members.update(dict.fromkeys(joined, joined))
    return members


def separated_jobs(spec: BundleSpec) -> dict[str, frozenset[str]]:
    """The jobs that must not share a node, by job name. Naming one side binds both."""
    pairs = [(entry.job_name, other) for entry in spec.jobs for other in entry.separate_from]
    both = pairs + [(other, one) for one, other in pairs]
    return {entry.job_name: frozenset(b for a, b in both if a == entry.job_name) for entry in spec.jobs}


def problems(
    spec: BundleSpec, ports: Mapping[str, tuple[str, ...]], together: Mapping[str, frozenset[str]]
) -> Iterator[FieldError]:
    """Rules that no node can satisfy: a group with jobs to separate, or one that requests the same port twice.

    `ports` are the host ports of each job by name, templates included, and `together` the jobs on its node.
    """
    joined = groups(spec)
    earlier: list[str] = []
    for index, entry in enumerate(spec.jobs):
        shared = joined[entry.job_name]
        for other in entry.separate_from:
            if other in shared and (other != entry.job_name or (entry.count > 1 and len(shared) > 1)):
                chain = " → ".join(_chain(spec, entry.job_name, other))
                yield FieldError(f"spec.jobs[{index}].separateFrom", f'"{other}" shares a node with this job: {chain}')
        for job in entry.members:
            holders = {
                port: name for name in reversed(earlier) if name in together[job] for port in ports.get(name, ())
            }
            for port in ports.get(job, ()):
                if port in holders:
                    where = f"spec.jobs[{index}].requirements.requiredHostPorts"
                    yield FieldError(where, f'{port} is taken by "{holders[port]}", which shares the node')
            earlier.append(job)


def _bonds(spec: BundleSpec) -> Iterator[tuple[str, str]]:
    for entry in spec.jobs:
        for other in entry.co_locate_with:
            yield entry.job_name, other
    if spec.intra_replica_placement.same_node_default:
        free = [entry.job_name for entry in spec.jobs if not entry.co_locate_with and not entry.separate_from]
        yield from pairwise(free)


def _chain(spec: BundleSpec, start: str, end: str) -> list[str]:
    """The shortest chain of rules that joins two jobs, for a message."""
    neighbours: dict[str, list[str]] = {}
    for one, other in _bonds(spec):
        neighbours.setdefault(one, []).append(other)
        neighbours.setdefault(other, []).append(one)
    paths = [[start]]
    for path in paths:
        if path[-1] == end and len(path) > 1:
            return path
        if start == end and len(path) > 1:
            return [*path, end]
        paths += [[*path, name] for name in neighbours.get(path[-1], ()) if all(name not in known for known in paths)]
    return [start, end]


def run_fingerprint(spec: JobSpec) -> str:
    """Equal for two specs if changing one into the other does not restart the instance.

    Defaults are left out, so that spelling one out, or a new field in a later version, restarts nothing.
    """
    known = _fingerprints.get(id(spec))
    if known is not None and known[0] is spec:
        return known[1]
    made = fingerprint(
        {
            **spec.model_dump(mode="json", include=PROCESS, exclude_defaults=True),
            **({"files": files} if (files := _files_of_run(spec)) else {}),
            "requirements": spec.requirements.model_dump(mode="json", exclude=POLICY, exclude_defaults=True),
        }
    )
    if len(_fingerprints) >= MOST_FINGERPRINTS:
        _fingerprints.clear()
    _fingerprints[id(spec)] = (spec, made)
    return made


def _files_of_run(spec: JobSpec) -> Document:
    """The files as far as a change of them restarts the instance.

    With a reload signal, texts are written beside the running instance. A container gets no new mount while it runs.
    """
    if spec.reload_signal is None:
        return {path: file.content for path, file in spec.files.items()}
    return {
        path: "text" if file.secret is None else file.content
        for path, file in spec.files.items()
        if file.secret is not None or path.startswith("/")
    }
