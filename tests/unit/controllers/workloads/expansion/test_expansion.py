"""Expanding a bundle into jobs: template defaults, placement rules and run fingerprints."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.controllers.workloads.expansion.bundle_jobs import (
    expand,
    groups,
    interruptions,
    run_fingerprint,
    separated_jobs,
    template_names,
)
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.job import JobSpec
from rmctl.resources.kinds.template import TemplateSpec
from rmctl.resources.validation import Invalid
from tests.support.builders import a_bundle, a_job_entry
from tests.support.job_stage import a_job_spec


def spec(*entries: dict[str, Any], **fields: Any) -> BundleSpec:
    return BundleSpec.model_validate(a_bundle(*entries, **fields))


def jobs(bundle: BundleSpec, **templates: dict[str, Any]) -> dict[str, JobSpec]:
    parsed = {name: TemplateSpec.model_validate(document) for name, document in templates.items()}
    return {job.key.wire: job.spec for job in expand("ch", bundle, parsed)}


def problems(bundle: BundleSpec, **templates: dict[str, Any]) -> list[tuple[str, str]]:
    with pytest.raises(Invalid) as caught:
        jobs(bundle, **templates)
    return [(error.path, error.message) for error in caught.value.errors]


@pytest.mark.req("F49", "F50", "F51", "F53", "FA44", "FA45")
@pytest.mark.parametrize(
    ("policy", "names"),
    [
        ({}, ["ch.primary.a", "ch.primary.b"]),
        ({"resiliencePolicy": {}}, ["ch.primary.a", "ch.primary.b", "ch.backup.a", "ch.backup.b"]),
    ],
)
def test_one_job_is_created_per_replica_and_entry(policy: dict[str, Any], names: list[str]) -> None:
    bundle = spec(a_job_entry("a"), a_job_entry("b"), **policy)
    assert list(jobs(bundle)) == names


def test_jobs_carry_labels_and_an_index() -> None:
    expanded = expand("ch", spec(a_job_entry("a", template="t"), resiliencePolicy={}), {"t": TemplateSpec()})
    assert expanded[1].labels == {
        "rmctl/bundle": "ch",
        "rmctl/role": "backup",
        "rmctl/job": "a",
        "rmctl/template": "t",
    }
    assert [job.spec.index for job in expanded] == [0, 1]


@pytest.mark.req("F54", "F102", "F103", "F412")
@pytest.mark.parametrize(("own", "backup"), [(None, "local"), ("far", "far")])
def test_the_backup_may_use_a_different_pool(own: str | None, backup: str) -> None:
    policy = {} if own is None else {"pool": own}
    specs = jobs(spec(resiliencePolicy=policy))
    assert (specs["ch.primary.web"].pool, specs["ch.backup.web"].pool) == ("local", backup)


@pytest.mark.req("F74", "F75")
def test_parameter_overrides_apply_only_to_the_backup() -> None:
    entry = a_job_entry(parameters={"rate": 6.5, "name": "x"}, backupParameterOverrides={"rate": 3})
    specs = jobs(spec(entry, resiliencePolicy={}))
    assert specs["ch.primary.web"].parameters == {"rate": 6.5, "name": "x"}
    assert specs["ch.backup.web"].parameters == {"rate": 3, "name": "x"}


@pytest.mark.req("F105", "F106")
def test_forbid_rules_are_set_only_on_the_backup() -> None:
    specs = jobs(spec(resiliencePolicy={"sameNode": "forbid"}))
    assert "forbid" not in specs["ch.primary.web"].model_fields_set
    flags = specs["ch.backup.web"].forbid
    assert (flags.same_node, flags.same_az, flags.same_cloud) == ("forbid", "allow", "allow")


@pytest.mark.req("FA12", "F72")
def test_a_policy_can_make_the_backup_non_essential() -> None:
    specs = jobs(spec(resiliencePolicy={"essential": False}))
    assert specs["ch.primary.web"].requirements.essential
    assert not specs["ch.backup.web"].requirements.essential


@pytest.mark.req("F58", "F59")
@pytest.mark.parametrize(
    ("mode", "active"), [({}, True), ({"startMode": "auto"}, True), ({"startMode": "manual"}, False)]
)
def test_the_start_mode_sets_the_default_for_active(mode: dict[str, Any], active: bool) -> None:
    job = expand("ch", spec(a_job_entry(**mode)), {})[0]
    assert (job.spec.active, "active" in job.document) == (active, False)
    assert JobSpec.model_validate({**job.document, "active": not active}).active is not active


def test_a_template_with_the_jobs_name_supplies_defaults() -> None:
    entry = {"jobName": "web", "env": {"B": "mine"}, "requirements": a_job_entry()["requirements"]}
    template = {"command": ["serve"], "env": {"A": "1", "B": "2"}, "parameters": {"p": 1}, "images": ["i:1"]}
    job = jobs(spec(entry), web=template)["ch.primary.web"]
    assert (job.command, job.env, job.parameters) == (("serve",), {"A": "1", "B": "mine"}, {"p": 1})
    assert job.images == ("i:1",)


def test_entry_fields_replace_template_fields_without_merging() -> None:
    entry = a_job_entry(parameters={"q": 2})
    template = {"parameters": {"p": 1}, "requirements": {"requiredCores": 3}}
    job = jobs(spec(entry), web=template)["ch.primary.web"]
    assert (job.parameters, job.requirements.required_cores) == ({"q": 2}, 0)


def test_template_names_include_implicit_and_explicit_templates() -> None:
    assert template_names(spec(a_job_entry("a"), a_job_entry("b", template="t"))) == ("a", "t")


def test_a_missing_required_field_is_reported_with_its_path() -> None:
    entry = {"jobName": "encode", "requirements": {"onRuntimeFailure": "avoidSpare"}}
    assert problems(spec(entry, resiliencePolicy={})) == [
        ("spec.jobs[0].command", 'required (not provided by template "encode", which does not exist)'),
    ]


def test_an_explicit_template_must_exist() -> None:
    assert problems(spec(a_job_entry(template="gone"))) == [("spec.jobs[0].template", 'template "gone" not found')]


@pytest.mark.req("F79", "F84", "F85")
def test_placement_rules_are_symmetric_and_co_location_is_transitive() -> None:
    bundle = spec(
        a_job_entry("a", coLocateWith=["b"]), a_job_entry("b", coLocateWith=["c"]), a_job_entry("c"),
        a_job_entry("d", separateFrom=["a"]),
    )  # fmt: skip
    together, separate = groups(bundle), separated_jobs(bundle)
    assert together["c"] == {"a", "b", "c"} == together["a"]
    assert (together["d"], separate["a"], separate["d"]) == ({"d"}, {"d"}, {"a"})
    specs = jobs(bundle)
    assert specs["ch.primary.a"].co_locate_with == ("b", "c")
    assert specs["ch.primary.a"].separate_from == ("d",)


@pytest.mark.req("F86", "F87", "F88", "F413")
def test_the_default_group_contains_the_jobs_without_placement_rules() -> None:
    entries = [a_job_entry("a"), a_job_entry("b", separateFrom=["a"]), a_job_entry("c")]
    rule = {"intraReplicaPlacement": {"sameNodeDefault": True}}
    assert groups(spec(*entries, **rule)) == {"a": {"a", "c"}, "b": {"b"}, "c": {"a", "c"}}
    assert groups(spec(*entries))["a"] == {"a"}


@pytest.mark.req("F352", "F356")
def test_separating_co_located_jobs_reports_the_co_location_chain() -> None:
    bundle = spec(
        a_job_entry("a", coLocateWith=["b"]), a_job_entry("b", coLocateWith=["c"]), a_job_entry("c", separateFrom=["a"])
    )
    assert problems(bundle) == [("spec.jobs[2].separateFrom", '"a" shares a node with this job: c → b → a')]


@pytest.mark.req("F357")
def test_co_located_jobs_cannot_request_the_same_port() -> None:
    ports = {"requirements": {"requiredHostPorts": ["80/tcp"]}}
    bundle = spec(a_job_entry("a", coLocateWith=["b"], **ports), a_job_entry("b", **ports))
    where = "spec.jobs[1].requirements.requiredHostPorts"
    assert problems(bundle) == [(where, '80/tcp is already used by co-located job "a"')]
    assert len(jobs(spec(a_job_entry("a", **ports), a_job_entry("b", **ports)))) == 2


def test_a_change_restarts_jobs_whose_process_changes_and_stops_removed_jobs() -> None:
    before = spec(a_job_entry("a"), a_job_entry("b"), a_job_entry("old"))
    after = spec(a_job_entry("a", command=["other"]), a_job_entry("b", stopGraceSeconds=3), a_job_entry("c"))
    existing = {job.key: job.spec for job in expand("ch", before, {})}
    restarts, ends = interruptions(existing, expand("ch", after, {}))
    assert ([key.display_name for key in restarts], [key.display_name for key in ends]) == (
        ["ch/primary/a"],
        ["ch/primary/old"],
    )


def test_a_change_ends_a_stopped_job_that_it_would_restart() -> None:
    (job,) = expand("ch", spec(a_job_entry("a")), {})
    existing = {job.key: JobSpec.model_validate(job.document | {"active": False})}
    assert interruptions(existing, [job]) == ((), ())
    assert interruptions(existing, expand("ch", spec(a_job_entry("a", command=["other"])), {})) == ((), (job.key,))


def test_reverting_to_the_running_spec_restarts_nothing() -> None:
    """The old instance keeps running while the new image cannot be pulled."""
    (old,), (new,) = (expand("ch", spec(a_job_entry("a", image=image)), {}) for image in ("nginx:1", "nginx:none"))
    assert interruptions({new.key: new.spec}, [old], {new.key: run_fingerprint(old.spec)}) == ((), ())
    assert interruptions({new.key: new.spec}, [old], {new.key: run_fingerprint(new.spec)}) == ((old.key,), ())


def test_an_apply_does_not_revert_a_jobs_own_restart() -> None:
    """The job keeps its own `restartedAt`, and the later of the job's and the bundle's timestamps wins."""
    earlier, later = "2026-01-01T00:00:00Z", "2026-01-02T00:00:00Z"
    (expanded,) = expand("ch", spec(a_job_entry("a")), {})
    job = JobSpec.model_validate(expanded.document | {"restartedAt": earlier})
    assert interruptions({expanded.key: job}, [expanded]) == ((), ())
    (restarted,) = expand("ch", spec(a_job_entry("a"), restartedAt=later), {})
    assert interruptions({expanded.key: job}, [restarted]) == ((restarted.key,), ())


@pytest.mark.parametrize(
    "change",
    [
        {"command": ["other"]},
        {"image": "i:2"},
        {"workingDir": "sub"},
        {"env": {"A": "1"}},
        {"secretEnv": {"A": {"secret": "s", "key": "k"}}},
        {"parameters": {"p": 1}},
        {"restartedAt": "2026-01-01T00:00:00Z"},
        {"requirements": {"requiredCapacity": 2}},
        {"requirements": {"requiredHostPorts": ["80/tcp"]}},
        {"requirements": {"requiredCapabilities": ["gpu"]}},
    ],
)
def test_fields_that_affect_the_process_change_the_run_fingerprint(change: dict[str, Any]) -> None:
    assert run_fingerprint(JobSpec.model_validate(a_job_spec(**change))) != run_fingerprint(
        JobSpec.model_validate(a_job_spec())
    )


@pytest.mark.parametrize(
    "change",
    [
        {"requirements": {"essential": False}},
        {"requirements": {"onRuntimeFailure": "drop"}},
        {"requirements": {"maxRestartsPerHour": 9}},
        {"requirements": {"requiredCores": 0}},
        {"readiness": {"tcp": 80}},
        {"liveness": {"tcp": 80}},
        {"stopGraceSeconds": 3},
        {"startMode": "manual"},
        {"onDisconnect": "hold"},
        {"restartOn": "always"},
        {"coLocateWith": ["other"]},
        {"placingStopped": True},
        {"historyGeneration": 4},
        {"priority": 5},
        {"images": ["i:1"]},
    ],
)
def test_other_fields_do_not_change_the_run_fingerprint(change: dict[str, Any]) -> None:
    assert run_fingerprint(JobSpec.model_validate(a_job_spec(**change))) == run_fingerprint(
        JobSpec.model_validate(a_job_spec())
    )


def test_the_run_fingerprint_is_stable_across_versions() -> None:
    """Changing this value would restart every job in every fleet on upgrade."""
    fingerprint = run_fingerprint(JobSpec.model_validate(a_job_spec()))
    assert fingerprint == "6de038de00750bb4e7413f753d32adfa813d66f25cd81b81f2165bef129cadc2"
