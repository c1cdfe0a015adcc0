"""Validation of container-only job fields."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.controllers.workloads.expansion.bundle_jobs import expand
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.validation import Invalid, parse
from tests.support.builders import a_bundle, a_job_entry

MAPPED = {"requiredHostPorts": ["8101:80/tcp"]}


def problems(**fields: Any) -> list[str]:
    entry = a_job_entry("web")
    entry["requirements"] |= fields.pop("requirements", {})
    try:
        expand("site", parse(BundleSpec, a_bundle(entry | fields)), {})
    except Invalid as invalid:
        return [str(error).removeprefix("spec.jobs[0].") for error in invalid.errors]
    return []


@pytest.mark.parametrize(
    ("fields", "problem"),
    [
        ({"container": {"user": "7"}}, "container: requires an image"),
        ({"workingDir": "/srv"}, "workingDir: must stay inside the job directory; an absolute path requires an image"),
        (
            {"requirements": MAPPED},
            'requirements.requiredHostPorts: "8101:80/tcp" maps a container port, which requires an image',
        ),
        (
            {"requirements": MAPPED, "image": "nginx", "container": {"network": "host"}},
            'requirements.requiredHostPorts: "8101:80/tcp": ports cannot be mapped when container.network is host',
        ),
        (
            {"image": "nginx", "container": {"volumes": {"data": "db"}}},
            'container.volumes: "data" must be an absolute path without ".." or ":"',
        ),
        (
            {"image": "nginx", "container": {"volumes": {"/rmctl": "db"}}},
            'container.volumes: "/rmctl" is reserved; mount the volume at a different path',
        ),
        (
            {"image": "nginx", "container": {"volumes": {"/data": "../db"}}},
            'container.volumes: "../db" must be a directory such as /srv/data, or a volume name (a-z, 0-9, - and _)',
        ),
        (
            {"requirements": {"requiredHostPorts": ["8101:80/tcp", "8101/tcp"]}},
            'requirements.requiredHostPorts: duplicate value "8101/tcp"',
        ),
    ],
)
def test_invalid_container_fields_are_rejected(fields: dict[str, Any], problem: str) -> None:
    assert problems(**fields) == [problem]


def test_a_job_with_an_image_may_use_every_container_field() -> None:
    container = {"user": "7", "volumes": {"/data": "db", "/log": "/var/log"}, "pull": "always", "network": "bridge"}
    assert problems(image="nginx", container=container, workingDir="/srv", requirements=MAPPED) == []
