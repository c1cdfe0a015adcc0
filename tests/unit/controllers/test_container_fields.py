"""Validation of container-only job fields."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.controllers.expansion import expand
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
        ({"container": {"user": "7"}}, "container: goes with an image"),
        ({"workingDir": "/srv"}, "workingDir: must stay inside the job directory; an absolute path goes with an image"),
        (
            {"requirements": MAPPED},
            'requirements.requiredHostPorts: "8101:80/tcp" has a port inside of a container: it needs an image',
        ),
        (
            {"requirements": MAPPED, "image": "nginx", "container": {"network": "host"}},
            'requirements.requiredHostPorts: "8101:80/tcp": with container.network host, both ports are the same',
        ),
        (
            {"image": "nginx", "container": {"volumes": {"data": "db"}}},
            'container.volumes: "data" is not an absolute path without ".." and ":"',
        ),
        (
            {"image": "nginx", "container": {"volumes": {"/rmctl": "db"}}},
            'container.volumes: "/rmctl" is taken: volumes need a path of their own',
        ),
        (
            {"image": "nginx", "container": {"volumes": {"/data": "../db"}}},
            'container.volumes: "../db" is neither a directory such as /srv/data nor a name of a-z, 0-9, - and _',
        ),
        (
            {"requirements": {"requiredHostPorts": ["8101:80/tcp", "8101/tcp"]}},
            'requirements.requiredHostPorts: "8101/tcp" is named twice',
        ),
    ],
)
def test_invalid_container_fields_are_rejected(fields: dict[str, Any], problem: str) -> None:
    assert problems(**fields) == [problem]


def test_a_job_with_an_image_may_use_every_container_field() -> None:
    container = {"user": "7", "volumes": {"/data": "db", "/log": "/var/log"}, "pull": "always", "network": "bridge"}
    assert problems(image="nginx", container=container, workingDir="/srv", requirements=MAPPED) == []
