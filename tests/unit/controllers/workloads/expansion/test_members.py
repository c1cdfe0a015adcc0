"""An entry with `count` expands to several jobs that differ in name, member number and ports."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.controllers.workloads.expansion.bundle_jobs import ExpectedJob, expand, run_fingerprint
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.job import JobSpec
from rmctl.resources.kinds.template import TemplateSpec
from rmctl.resources.validation import Invalid, parse
from tests.support.builders import a_bundle, a_job_entry
from tests.support.job_stage import stage

PORTS = "spec.jobs[0].requirements.requiredHostPorts"


def ports(*host_ports: str, **more: Any) -> dict[str, Any]:
    return {"requirements": {"requiredHostPorts": list(host_ports), **more}}


def expanded(*entries: dict[str, Any], **fields: Any) -> tuple[ExpectedJob, ...]:
    return expand("ch", parse(BundleSpec, a_bundle(*entries, **fields)), {})


def specs(*entries: dict[str, Any], **fields: Any) -> dict[str, JobSpec]:
    return {job.key.wire.removeprefix("ch.primary."): job.spec for job in expanded(*entries, **fields)}


def problem(*entries: dict[str, Any], **fields: Any) -> str:
    with pytest.raises(Invalid) as caught:
        expanded(*entries, **fields)
    (error,) = caught.value.errors
    return str(error)


@pytest.mark.parametrize(
    ("entries", "names"),
    [
        ([a_job_entry()], ["web"]),
        ([a_job_entry(count=1)], ["web"]),
        ([a_job_entry(count=3)], ["web", "web-2", "web-3"]),
        ([a_job_entry("a", count=2), a_job_entry("b")], ["a", "a-2", "b"]),
        ([a_job_entry("web-2", count=2), a_job_entry("web")], ["web-2", "web-2-2", "web"]),
    ],
)
def test_the_first_job_keeps_the_name_of_its_entry(entries: list[dict[str, Any]], names: list[str]) -> None:
    assert list(specs(*entries)) == names


def test_each_replica_has_every_member() -> None:
    names = [job.key.wire for job in expanded(a_job_entry(count=2), resiliencePolicy={})]
    assert names == ["ch.primary.web", "ch.primary.web-2", "ch.backup.web", "ch.backup.web-2"]


@pytest.mark.parametrize(
    ("port", "third"),
    [
        ("8101+/tcp", "8103/tcp"),
        ("8101/tcp", "8101/tcp"),
        ("8101+:80/tcp", "8103:80/tcp"),
        ("8101+:8101/tcp", "8103:8101/tcp"),
        ("8101+:8103/tcp", "8103/tcp"),
        ("0080+/udp", "82/udp"),
    ],
)
def test_only_ports_with_a_plus_are_incremented(port: str, third: str) -> None:
    entry = a_job_entry(image="nginx:1.27", count=3, **ports(port))
    assert specs(entry)["web-3"].requirements.required_host_ports == (third,)


def test_member_port_is_substituted_in_command_env_and_probes() -> None:
    entry = a_job_entry(
        command=["serve", "${port}", "$${port}", "${param.x}"], env={"URL": "http://here:${port}/"}, count=2,
        readiness={"tcp": 8101}, liveness={"http": "http://localhost:${port}/"}, **ports("8101+/tcp", "9000/udp"),
    )  # fmt: skip
    second = specs(entry)["web-2"]
    assert second.command == ("serve", "8102", "$${port}", "${param.x}")
    assert second.env == {"URL": "http://here:8102/"}
    assert second.readiness is not None
    assert second.liveness is not None
    assert (second.readiness.tcp, second.liveness.http) == (8102, "http://localhost:8102/")


def test_adding_a_count_does_not_restart_the_running_job() -> None:
    before = specs(a_job_entry(**ports("8101/tcp")))["web"]
    after = specs(a_job_entry(count=5, **ports("8101+/tcp")))["web"]
    assert run_fingerprint(before) == run_fingerprint(after)


def test_members_are_not_essential_by_default() -> None:
    assert [spec.requirements.essential for spec in specs(a_job_entry(count=2)).values()] == [False, False]
    explicit = specs(a_job_entry(count=2, requirements={"essential": True}))
    assert [spec.requirements.essential for spec in explicit.values()] == [True, True]
    assert specs(a_job_entry(count=1))["web"].requirements.essential


def test_template_ports_are_incremented_per_member() -> None:
    needs = ports("8101+/tcp", requiredCapacity=1, onRuntimeFailure="avoidSpare")
    template = TemplateSpec.model_validate({"command": ["serve", "${port}"], **needs})
    jobs = expand("ch", parse(BundleSpec, a_bundle({"jobName": "web", "count": 2})), {"web": template})
    assert [(job.spec.command, job.labels["rmctl/template"]) for job in jobs] == [
        (("serve", "8101"), "web"),
        (("serve", "8102"), "web"),
    ]


def test_affinity_rule_for_an_entry_applies_to_all_its_members() -> None:
    jobs = specs(a_job_entry("a", count=2), a_job_entry("b", count=2, separateFrom=["a"]))
    assert (jobs["a-2"].separate_from, jobs["b"].separate_from) == (("b", "b-2"), ("a", "a-2"))
    assert jobs["a-2"].co_locate_with == ()
    jobs = specs(a_job_entry("a", count=2), a_job_entry("b", coLocateWith=["a"]))
    assert [spec.co_locate_with for spec in jobs.values()] == [("a-2", "b"), ("a", "b"), ("a", "a-2")]


def test_entry_separated_from_itself_separates_its_members() -> None:
    jobs = specs(a_job_entry(count=3, separateFrom=["web"]))
    assert [spec.separate_from for spec in jobs.values()] == [("web-2", "web-3"), ("web", "web-3"), ("web", "web-2")]
    assert specs(a_job_entry(count=1, separateFrom=["web"]))["web"].separate_from == ()


@pytest.mark.parametrize(
    ("entries", "message"),
    [
        (
            [a_job_entry(count=0, tasks=3)],
            (
                "spec.jobs[0].count: must be >= 1 with tasks, gang or interactive, got 0; "
                "use `rmctl stop BUNDLE --now` to stop such jobs"
            ),
        ),
        ([a_job_entry(count=65)], "spec.jobs[0].count: must be <= 64, got 65"),
        (
            [a_job_entry(count=2), a_job_entry("web-2")],
            'spec.jobs[1].jobName: "web-2" clashes with a replica of "web", which has count: 2',
        ),
        (
            [a_job_entry("a", count=40), a_job_entry("b", count=30)],
            "spec.jobs: must have at most 64 jobs including count, got 70",
        ),
        ([a_job_entry("x" * 62, count=2)], "spec.jobs[0].jobName: must be at most 61 characters with count: 2"),
        (
            [a_job_entry(separateFrom=["web"])],
            'spec.jobs[0].separateFrom: "web" cannot be separated from itself unless count is set',
        ),
        (
            [a_job_entry(count=5, **ports("65534+/tcp"))],
            f'{PORTS}: "65534+/tcp" would assign port 65538 to member 5, but the maximum is 65535',
        ),
        (
            [a_job_entry(count=2, command=["serve", "${port}"])],
            "spec.jobs[0].command[1]: ${port} has no value: the job has no requiredHostPorts",
        ),
        (
            [a_job_entry(count=2, readiness={"http": "http://localhost:8101/"}, **ports("8101+/tcp"))],
            "spec.jobs[0].readiness.http: only the first of the 2 jobs has port 8101; use ${port}",
        ),
        (
            [a_job_entry(count=2, **ports("80/tcp")), a_job_entry("side", coLocateWith=["web"])],
            f'{PORTS}: 80/tcp is already used by co-located job "web"',
        ),
        (
            [a_job_entry(count=2, separateFrom=["web"]), a_job_entry("side", coLocateWith=["web"])],
            'spec.jobs[0].separateFrom: "web" shares a node with this job: web → side → web',
        ),
    ],
)
def test_invalid_entries_are_rejected(entries: list[dict[str, Any]], message: str) -> None:
    assert problem(*entries) == message


def test_port_conflict_between_members_suggests_incrementing_ports() -> None:
    ports_of_all = {"requirements": {"requiredHostPorts": ["8101/tcp"]}}
    env = stage("node-a", member=3, jobName="web-3", **ports_of_all)
    env.sibling("ch.primary.web", on="node-a", **ports_of_all)
    env.run()
    ready = env.condition_tuple()
    assert ready is not None
    assert ready[2].endswith("; 8101/tcp is in use on 1 node by other replicas of this job: use 8101+/tcp instead")


def test_member_prefers_the_node_with_the_fewest_other_members() -> None:
    env = stage("node-a", "node-b", "node-c", member=4, jobName="web-4")
    for name, node in (("web", "node-a"), ("web-2", "node-b"), ("web-3", "node-a")):
        env.sibling(f"ch.primary.{name}", on=node, member=int(name[4:] or 1))
    env.sibling("ch.primary.db", on="node-c")
    env.run()
    assert env.job.status.node == "node-c"
    env = stage("node-a", "node-b", member=4, jobName="web-4")
    for name, node in (("web", "node-a"), ("web-2", "node-b"), ("web-3", "node-a")):
        env.sibling(f"ch.primary.{name}", on=node, member=int(name[4:] or 1))
    env.run()
    assert env.job.status.node == "node-b"
