"""Runs the documented commands that need a container engine, using a local registry instead of public images."""

from __future__ import annotations

import re
import shlex

import pytest

from tests.architecture.tree import ROOT
from tests.support import container_engine
from tests.support.container_engine import CONTAINER_PROGRAMS, Site
from tests.support.fleet import a_fleet

pytestmark = pytest.mark.needs(*CONTAINER_PROGRAMS)
site = container_engine.site
IMAGE = re.compile(r"(--image )\S+")
UNMARKED = re.compile(r"^    (rmctl (?:run --image|run --node|secret set) .*)", re.MULTILINE)
PROGRAMS = {"psql": "true", "main": "true"}


def test_the_commands_with_images_succeed(site: Site) -> None:
    with a_fleet() as fleet:
        image = f"{site.registry}/any:1"
        site.push_scripts(image, PROGRAMS)
        pages = "".join((ROOT / "docs" / f"{name}.md").read_text() for name in ("containers", "cron-and-one-off"))
        pages = IMAGE.sub(rf"\g<1>{image}", pages)
        fleet.environment["DOCKER_HOST"] = f"unix://{site.socket}"
        fleet.server()
        fleet.agent("db1", "--capacity", "8", "--address", "127.0.0.1")
        commands = UNMARKED.findall(pages)
        assert len(commands) == 4
        for command in commands:
            result = fleet.rmctl(*shlex.split(command, comments=True)[1:], stdin="user:password")
            assert result.code == 0, (command, result)
