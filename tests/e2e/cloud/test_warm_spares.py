"""A spare node of a real server prefetches its templates' images from a real registry."""

from __future__ import annotations

import json

import pytest

from tests.fixtures.processes import fleet_without_server  # noqa: F401
from tests.support import container_engine
from tests.support.container_engine import CONTAINER_PROGRAMS, Site
from tests.support.fleet import Fleet

pytestmark = pytest.mark.needs(*CONTAINER_PROGRAMS)
site = container_engine.site
TEMPLATE = "apiVersion: rmctl/v1\nkind: template\nmetadata: {name: web}\nspec: {images: [IMAGE]}\n"


def wait(fleet: Fleet, reason: str) -> str:
    """Waits until the spare's ImagesPrefetched condition has this reason, and returns its message."""
    condition = '.status.conditions[?(@.type=="ImagesPrefetched")]'
    waited = fleet.rmctl("wait", "node/spare-1", f"--for=jsonpath={{{condition}.reason}}={reason}", "--timeout", "60s")
    assert waited.code == 0, waited.err
    return fleet.rmctl("get", "node/spare-1", "-o", f"jsonpath={{{condition}.message}}").out.strip()


@pytest.mark.req("F218", "F219", "F220", "F382")
def test_a_spare_is_warm_once_it_holds_the_images_of_its_templates(fleet: Fleet, site: Site):
    image = f"{site.registry}/shop/web:1"
    site.push(image, b"the shop")
    fleet.server()
    fleet.agent("spare-1", "--engine", f"unix:{site.socket}")
    assert fleet.rmctl("apply", "-f", "-", stdin=TEMPLATE.replace("IMAGE", image)).code == 0
    patch = json.dumps({"spec": {"spare": {"warmFor": ["web"]}}})
    assert fleet.rmctl("patch", "node/spare-1", "--type", "merge", "-p", patch).code == 0
    assert wait(fleet, "AllHeld") == "has prefetched 1 image"
    missing = f"{site.registry}/shop/web:2"
    assert fleet.rmctl("apply", "-f", "-", stdin=TEMPLATE.replace("IMAGE", missing)).code == 0
    assert wait(fleet, "PullFailed") == f"failed to prefetch 1 of 1 image: {missing}: image not found in the registry"
    deleted = fleet.rmctl("delete", "node/spare-1")
    assert (deleted.code, deleted.out) == (0, "node/spare-1 deleted\n")
