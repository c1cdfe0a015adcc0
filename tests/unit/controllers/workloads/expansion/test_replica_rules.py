"""Expanding a bundle with `network: private` or `volumes`: co-location, host names, fingerprints and conflicts."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.controllers.workloads.expansion.bundle_jobs import expand, run_fingerprint
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.job import JobSpec
from rmctl.resources.kinds.template import TemplateSpec
from rmctl.resources.validation import Invalid, parse
from tests.support.builders import a_bundle, a_job_entry

GUEST: dict[str, Any] = {"guestOf": "db/primary", "node": "n1", "runToCompletion": True}
PRIVATE = {"network": "private"}
ONE_NODE = "network: private keeps all jobs on one node"
PORT = {"requirements": {"requiredHostPorts": ["80/tcp"]}}


def container(name: str, *volumes: str, container: dict[str, Any] | None = None, **fields: Any) -> dict[str, Any]:
    mounts = {f"/mnt/{index}": volume for index, volume in enumerate(volumes)}
    return a_job_entry(name, image="app:1", container={"volumes": mounts, **(container or {})}, **fields)


def jobs(*entries: dict[str, Any], templates: dict[str, TemplateSpec] | None = None, **spec: Any) -> dict[str, JobSpec]:
    expected = expand("shop", parse(BundleSpec, a_bundle(*entries, **spec), path="spec"), templates or {})
    return {job.key.job: job.spec for job in expected}


def test_a_private_bundle_is_one_group_whose_containers_know_each_others_names() -> None:
    specs = jobs(
        container("db", container={"aliases": ["postgres"]}, count=2),
        container("web"),
        container("edge", container={"network": "host"}),
        a_job_entry("backup"),
        **PRIVATE,
    )
    names = {"db": ("db", "postgres"), "db-2": ("db-2", "db", "postgres"), "web": ("web",)}
    assert {job: spec.host_names for job, spec in specs.items()} == {
        **dict.fromkeys(names, names),
        "edge": {},
        "backup": {},
    }
    assert all({job, *spec.co_locate_with} == specs.keys() for job, spec in specs.items())
    assert all(spec.shares_replica for spec in specs.values())


def test_the_members_of_a_single_private_entry_share_a_node() -> None:
    assert jobs(container("db", count=2), **PRIVATE)["db"].co_locate_with == ("db-2",)


def test_only_the_jobs_that_mount_a_bundle_volume_are_co_located() -> None:
    template = TemplateSpec.model_validate({"image": "app:1", "container": {"volumes": {"/logs": "logs"}}})
    entries = container("db", "data", "own"), container("web", "data:ro"), a_job_entry("ship"), container("x", "own")
    specs = jobs(*entries, volumes=["data", "logs"], templates={"ship": template})
    assert {job: (spec.bundle_volumes, spec.own_volumes, spec.co_locate_with) for job, spec in specs.items()} == {
        "db": (("data",), ("own",), ("ship", "web")),
        "web": (("data",), (), ("db", "ship")),
        "ship": (("logs",), (), ("db", "web")),
        "x": ((), ("own",), ()),
    }


def test_a_job_restarts_to_join_the_network_or_share_a_volume_but_not_for_a_new_neighbor() -> None:
    db = container("db", "data")
    variants = jobs(db), jobs(db, **PRIVATE), jobs(db, volumes=["data"]), jobs(db, container("web"), **PRIVATE)
    plain, private, shared, extended = (run_fingerprint(specs["db"]) for specs in variants)
    assert len({plain, private, shared}) == 3
    assert extended == private
    assert run_fingerprint(jobs(db, volumes=["other"])["db"]) == plain


@pytest.mark.parametrize(
    ("entries", "spec", "path", "message"),
    [
        ([container("a", separateFrom=["b"]), container("b")], PRIVATE, "jobs[0].separateFrom", ONE_NODE),
        ([container("a", separateFrom=["a"], count=2)], PRIVATE, "jobs[0].separateFrom", ONE_NODE),
        (
            [container("a", "data"), container("b", "data", separateFrom=["a"])],
            {"volumes": ["data"]},
            "jobs[1].separateFrom",
            "jobs that mount a bundle volume run on one node",
        ),
        ([container("a", node="n1"), container("b", node="n2")], PRIVATE, "jobs[1].node", ONE_NODE),
        ([container("a", migrationStrategy="overlap")], PRIVATE, "jobs[0].migrationStrategy", "two or more members"),
        ([container("a", migrationStrategy="handover")], PRIVATE, "jobs[0].migrationStrategy", "use stopThenStart"),
        ([container("a", tasks=3), container("b")], PRIVATE, "jobs[0].tasks", "use a separate bundle"),
        ([container("a", "data", gang=True, count=2)], {"volumes": ["data"]}, "jobs[0].gang", 'bundle volume "data"'),
        ([container("a", count=2, **PORT)], PRIVATE, "jobs[0].requirements.requiredHostPorts", "already used"),
        ([container("a", container={"aliases": ["b"]})], {}, "jobs[0].container.aliases", "requires network: private"),
        ([container("a", guestOf="db/primary")], {}, "jobs[0].guestOf", "requires image, node and runToCompletion"),
        ([container("a", **GUEST)], PRIVATE, "jobs[0].guestOf", "cannot be combined with the bundle's network"),
        ([container("a", **GUEST, migrationStrategy="overlap")], {}, "jobs[0].guestOf", "other than stopThenStart"),
        ([container("a", guestOf="other/db/primary")], {}, "jobs[0].guestOf", "write BUNDLE/primary"),
        ([container("a", "data:rw")], {}, "jobs[0].container.volumes", "or a volume name"),
        ([container("a")], {"volumes": ["Data"]}, "volumes[0]", '"Data" must be up to 63 of a-z'),
        ([container("a")], {"volumes": ["data", "data"]}, "volumes", 'duplicate value "data"'),
    ],
)
def test_a_setting_that_cannot_work_gets_one_error(
    entries: list[dict[str, Any]], spec: dict[str, Any], path: str, message: str
) -> None:
    with pytest.raises(Invalid) as caught:
        jobs(*entries, **spec)
    (error,) = caught.value.errors
    assert error.path == f"spec.{path}"
    assert message in error.message
