"""Every way to look up a resource works with the most awkward names that its kind allows."""

from __future__ import annotations

import json

import pytest

from rmctl.resources.kinds.triggers import ref_of
from rmctl.resources.names import route_name
from tests.fixtures.controller_fleets import one_node_fleet  # noqa: F401
from tests.fixtures.volume_cli import volume_cli  # noqa: F401
from tests.support.builders import a_job_entry, a_pool
from tests.support.elastic_fleet import ElasticFleet
from tests.support.shop_volume import Rmctl

pytestmark = pytest.mark.slow
LONG = "0--" + "a" * 60
CLAIM = "*.xn--shop-9.example/api_v1"
NAMES = (
    ("pool", "1e3"),
    ("node", "007"),
    ("bundle", "null"),
    ("bundle", LONG),
    ("job", "null/primary/backup"),
    ("job", f"{LONG}/primary/{LONG}"),
    ("volume", "null/primary/db__data-1"),
    ("volume", "null/primary/backup/0_0"),
    ("volume", f"{LONG}/primary/{LONG}/{'v_' * 31}v"),
    ("volume", "x-_0"),
    ("template", "true"),
    ("route", route_name(CLAIM)),
)


@pytest.fixture
def site(fleet: ElasticFleet) -> None:
    fleet.apply("pool/1e3", a_pool())
    fleet.join("007")
    fleet.apply("template/true", {"command": ["true"]})
    fleet.apply("volume/x-_0", {})
    host, _, path = CLAIM.partition("/")
    entry = a_job_entry(
        "backup",
        image="db:1",
        container={"volumes": {"/shared": "db__data-1", "/own": "0_0"}},
        requirements={"requiredCapacity": 0.1, "requiredHostPorts": ["8080/tcp"]},
        routes=[{"host": host, "path": f"/{path}", "tls": False}],
    )
    fleet.apply("bundle/null", {"pool": "local", "volumes": ["db__data-1"], "jobs": [entry]})
    longest = a_job_entry(LONG, image="db:1", container={"volumes": {"/own": "v_" * 31 + "v"}})
    fleet.apply(f"bundle/{LONG}", {"pool": "local", "jobs": [longest]})
    fleet.advance(5)


def test_commands_find_each_resource(site: None, rmctl: Rmctl) -> None:
    failures = []
    for kind, name in NAMES:
        ref = f"{kind}/{name}"
        stored = json.loads(rmctl("get", ref, "-o", "json", advance=False).out)["metadata"]["name"]
        for *words, expected in (
            ("get", kind, "--field-selector", f"metadata.name={stored}", "-o", "name", ref),
            ("wait", ref, f"--for=jsonpath={{.metadata.name}}={stored}", "--timeout=5s", ""),
            ("describe", ref, name),
            ("why", ref, ""),
            ("events", ref, ""),
        ):
            result = rmctl(*words, advance=False)
            if result.code != 0 or expected not in result.out:
                failures.append(f"{words}: {result}")
    assert not failures, "\n".join(failures)


def test_a_schedule_or_webhook_finds_each_resource(site: None, fleet: ElasticFleet) -> None:
    for kind, name in (*NAMES, ("route", CLAIM)):
        ref = ref_of(kind, name, "" if kind in ("pool", "node") else "default")
        assert fleet.get(f"{kind}/{ref.name}").ref == ref
