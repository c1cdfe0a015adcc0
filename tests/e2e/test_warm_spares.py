"""A spare of a real server gets the images of its templates from a real registry."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.container_engine import CONTAINER_PROGRAMS, Site, an_engine
from tests.support.fleet import Fleet, a_fleet

pytestmark = pytest.mark.needs(*CONTAINER_PROGRAMS)
TEMPLATE = "apiVersion: rmctl/v1\nkind: template\nmetadata: {name: web}\nspec: {images: [IMAGE]}\n"


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with an_engine(tmp_path) as running:
        yield running


@pytest.fixture
def fleet() -> Iterator[Fleet]:
    with a_fleet() as made:
        yield made


def wait(fleet: Fleet, reason: str) -> str:
    """Wait until the spare has this reason for the state of its images, and return the message."""
    found = '.status.conditions[?(@.type=="ImagesPrefetched")]'
    waited = fleet.rmctl("wait", "node/spare-1", f"--for=jsonpath={{{found}.reason}}={reason}", "--timeout", "60s")
    assert waited.code == 0, waited.err
    return fleet.rmctl("get", "node/spare-1", "-o", f"jsonpath={{{found}.message}}").out.strip()


@pytest.mark.req("F218", "F219", "F220", "F382")
def test_a_spare_is_warm_once_it_holds_the_images_of_its_templates(fleet: Fleet, site: Site):
    image = f"{site.registry}/shop/web:1"
    site.push(image, b"the shop")
    fleet.server()
    fleet.agent("spare-1", "--engine", f"unix:{site.socket}")
    assert fleet.rmctl("apply", "-f", "-", stdin=TEMPLATE.replace("IMAGE", image)).code == 0
    patch = json.dumps({"spec": {"spare": {"warmFor": ["web"]}}})
    assert fleet.rmctl("patch", "node/spare-1", "--type", "merge", "-p", patch).code == 0
    assert wait(fleet, "AllHeld") == "holds 1 image for the jobs to come"
    missing = f"{site.registry}/shop/web:2"
    assert fleet.rmctl("apply", "-f", "-", stdin=TEMPLATE.replace("IMAGE", missing)).code == 0
    assert wait(fleet, "PullFailed") == f"lacks 1 of 1 image: {missing}: its registry has no such image"
    deleted = fleet.rmctl("delete", "node/spare-1")
    assert (deleted.code, deleted.out) == (0, "node/spare-1 deleted\n")
