"""Golden-file tests of human-readable output, for the example fleet and for a degraded one."""

from __future__ import annotations

import json
import re
from collections.abc import Callable

import pytest

from tests.fixtures.frozen_time import frozen_time  # noqa: F401
from tests.support.cli_objects import (
    NO_FIT,
    NOW,
    ONE_JOB,
    a_condition,
    a_crashing_job,
    a_node,
    a_running_job,
    ago,
    all_kinds,
    an_object,
    the_demo,
)
from tests.support.cli_runs import Rmctl
from tests.support.fake_api import FakeApi, Response, status
from tests.support.presenting import sentence

Golden = Callable[[str, str], None]

EFFECT = {
    "kind": "StartJob",
    "state": "applied",
    "key": "start/1/1",
    "attempts": 1,
    "target": "node-a",
    "owner": {"kind": "job", "name": "hello.primary.web", "project": "default"},
    "createdAt": ago(36),
    "startedAt": ago(36),
    "completedAt": ago(35.959),
}
EVENTS = [
    {
        "type": "JobUpdated",
        "severity": "Warning",
        "message": "exit 1",
        "count": 6,
        "firstAt": ago(171),
        "lastAt": ago(24),
        "kind": "job",
        "name": "weather.primary.encode",
    },
    {
        "type": "PlacementDecision",
        "severity": "Normal",
        "message": "node-a of 3 nodes, tier local",
        "count": 1,
        "firstAt": ago(36),
        "lastAt": ago(36),
        "kind": "job",
        "name": "hello.primary.web",
    },
]
REASONS = {
    "sentence": f"job/ultra-hd/primary/encode is waiting for a node: {NO_FIT}",
    "sections": [
        {
            "title": "Why each node was rejected",
            "rows": [
                ["node-a", "lacks capability nvenc; has 3 vCPU free, 6 needed"],
                ["node-bb", "has 2.5 vCPU free, 6 needed"],
            ],
        },
        {"title": "Would fit if", "rows": ["1. a node with 8 vCPU and nvenc joined"]},
    ],
    "next": ["rmctl node join node-d --cpu 8 --capability nvenc", "rmctl edit bundle/ultra-hd"],
}


@pytest.fixture
def fleet(api: FakeApi) -> FakeApi:
    api.on("GET /apis/rmctl/v1", all_kinds())
    for plural, items in the_demo().items():
        api.lists(plural, *items)
    api.on("GET effects", Response({"items": []}))
    api.on("GET events", Response({"items": []}))
    return api


@pytest.mark.parametrize(
    "args",
    [
        "get resources",
        "get resources --problems",
        "get jobs -o wide",
        "get jobs --sort-by .status.pid --no-headers",
        "get pool,node -o name",
        "get job/hello/primary/web -o jsonpath={.status.pid}",
        "get node node-a -o yaml",
        "get node node-a node-b -o json",
        "describe pool local",
        "describe node node-a",
        "describe bundle channel",
        "describe job ultra-hd/primary/encode",
        "describe job standby/primary/report",
    ],
)
def test_output_for_the_example_fleet(fleet: FakeApi, rmctl: Rmctl, golden: Golden, args: str) -> None:
    result = rmctl(*args.split())
    assert (result.code, result.err) == (0, "")
    name = re.sub("[^a-z0-9]+", "-", args).strip("-")
    golden(f"cli/{name}.txt", f"$ rmctl {args}\n{result.out}")


def test_a_node_is_described_with_its_jobs(fleet: FakeApi, rmctl: Rmctl) -> None:
    fleet.lists("nodes", a_node("node-d", 1, 1, jobs=["hello/primary/web"]))
    assert "Jobs\n  job/hello/primary/web\n" in rmctl("describe", "node/node-d").out


def test_describe_output_for_a_running_job(fleet: FakeApi, rmctl: Rmctl, golden: Golden) -> None:
    fleet.on("GET effects", Response({"items": [EFFECT]}))
    fleet.on("GET events", Response({"items": [EVENTS[1]]}))
    result = rmctl("describe", "job/hello/primary/web")
    golden("cli/describe-a-job-that-runs.txt", result.out + result.err)


def test_describe_lists_the_newest_effects(fleet: FakeApi, rmctl: Rmctl) -> None:
    fleet.on("GET effects", Response({"items": [{**EFFECT, "key": f"start/{run}/1"} for run in range(1, 13)]}))
    effects = rmctl("describe", "job/hello/primary/web").out.partition("Effects (last 10 of 12)\n")[2]
    assert [word for word in effects.split() if word.startswith("start/")] == [f"start/{n}/1" for n in range(3, 13)]


def test_output_for_a_crash_looping_job(fleet: FakeApi, rmctl: Rmctl, golden: Golden) -> None:
    fleet.lists("jobs", a_crashing_job())
    fleet.on("GET events", Response({"items": [EVENTS[0]]}))
    table, described = rmctl("get", "jobs"), rmctl("describe", "job/weather/primary/encode")
    golden("cli/a-job-that-keeps-crashing.txt", f"{table.out}\n{described.out}{described.err}")


def test_why_output_for_an_unschedulable_job(fleet: FakeApi, rmctl: Rmctl, golden: Golden) -> None:
    fleet.on("GET jobs/ultra-hd.primary.encode/why", Response(REASONS))
    result = rmctl("why", "job", "ultra-hd/primary/encode")
    golden("cli/why-a-job-waits.txt", result.out + result.err)


def test_why_and_describe_begin_with_the_same_sentence(fleet: FakeApi, rmctl: Rmctl) -> None:
    (job,) = (job for job in the_demo()["jobs"] if job["metadata"]["name"] == "hello.primary.web")
    fleet.on("GET jobs/hello.primary.web/why", Response({"sentence": sentence(job, now=NOW), "sections": []}))
    first = {rmctl(verb, "job/hello/primary/web").out.partition("\n")[0] for verb in ("why", "describe")}
    assert first == {"job/hello/primary/web is running on node-a, ready for 34s."}


def test_rows_are_built_from_conditions_if_the_server_sends_no_table(fleet: FakeApi, rmctl: Rmctl) -> None:
    (pool,) = the_demo()["pools"]
    fleet.on("GET pools", Response({"items": [pool]}))
    fleet.on("GET pools/local", Response(pool))
    for args in ("get pools", "get pool/local", "get pools -o wide", "get pools --sort-by .metadata.name"):
        row = rmctl(*args.split()).out.splitlines()[1]
        assert row.split()[:5] == ["pool/local", "True", "HasCapacity", "41s", "-"]
        assert row.endswith("  3 nodes, 4 of 12 vCPU claimed, 1 job waiting")
    described = rmctl("describe", "pool/local").out.splitlines()
    assert described[0] == "pool/local: 3 nodes, 4 of 12 vCPU claimed, 1 job waiting"


@pytest.mark.parametrize(
    "why", [Response({"sentence": "", "sections": [], "next": ["rmctl x"]}), status(404, "NotFound", "")]
)
def test_describe_prints_the_generic_parts_if_the_server_sends_no_report(
    fleet: FakeApi, rmctl: Rmctl, why: Response
) -> None:
    fleet.on("GET jobs/hello.primary.web/why", why)
    expected = """\
job/hello/primary/web is running on node-a, ready for 34s.

Generation  1, observed 1
Conditions
  Ready  True  Running  30s  is running on node-a
Owner       bundle/hello
Next: rmctl why job/hello/primary/web
"""
    assert rmctl("describe", "job/hello/primary/web") == (0, expected, "")


def test_describe_and_why_suggest_the_same_commands(fleet: FakeApi, rmctl: Rmctl) -> None:
    fleet.lists("jobs", a_crashing_job())
    steps = {rmctl(verb, "job/weather/primary/encode").out.partition("Next: ")[2] for verb in ("why", "describe")}
    assert steps == {"rmctl logs weather/primary/encode --previous\n      rmctl restart weather/primary/encode\n"}


def test_a_custom_kind_is_described_by_its_common_fields(fleet: FakeApi, rmctl: Rmctl) -> None:
    fleet.on("GET /apis/rmctl/v1", all_kinds({"name": "vdisks", "singularName": "vdisk", "namespaced": False}))
    fleet.on("GET runs", Response({"items": []}))
    fleet.lists("vdisks", an_object("vdisk", "a", ("True", "Mounted"), spec={"node": "node-a"}, phase="bound"))
    assert rmctl("describe", "vdisk/a").out.splitlines()[2:4] == [
        "Generation  1, observed 1  Node  node-a",
        "Phase       bound",
    ]


def test_output_for_effects_the_queue_and_events(fleet: FakeApi, rmctl: Rmctl, golden: Golden) -> None:
    entry = {"kind": "job", "name": "a.primary.b", "dueAt": ago(-5), "attempts": 2, "claimed": False}
    fleet.on("GET effects", Response({"items": [EFFECT]}))
    fleet.on(
        "GET queue",
        Response({"items": [entry, {**entry, "kind": "pool", "name": "p", "dueAt": ago(1), "claimed": True}]}),
    )
    fleet.on("GET events", Response({"items": EVENTS}))
    outputs = [
        rmctl(*args.split()).out for args in ("get effects", "get queue", "events", "events job hello/primary/web")
    ]
    golden("cli/records-and-events.txt", "\n".join(outputs))
    assert fleet.sent("GET", "events")[-1].query["for"] == "job/hello.primary.web"


def test_output_for_a_degraded_fleet(api: FakeApi, rmctl: Rmctl, golden: Golden) -> None:
    """Covers unresponsive and cordoned nodes, a stale status, pending deletions and an unknown kind."""
    api.on("GET /apis/rmctl/v1", all_kinds({"name": "vdisks", "singularName": "vdisk", "namespaced": False}))
    blocks = [{"reason": "Cordoned", "by": "ana: kernel update"}]
    silent = ("Unknown", "Silent", "is not responding; it will be declared lost after 1m without a heartbeat")
    deleting = {"deletionTimestamp": ago(3)}
    silent_job = ("Unknown", "NodeSilent", "is running on node-b, which has not responded since 02:39:30Z")
    for plural, items in {
        "pools": [
            an_object(
                "pool",
                "spare",
                (
                    "False",
                    "NoNodes",
                    "has no nodes. Run `rmctl node join NAME --pool spare` to get a join command",
                ),
            )
        ],
        "spare-pools": [],
        "nodes": [a_node("node-a", 2, 1, noSchedule=blocks), a_node("node-b", 1, 1, ready=silent)],
        "bundles": [
            an_object(
                "bundle", "news", ("True", "AllRunning", "1 of 1 job running"), spec=ONE_JOB, generation=2, observed=1
            ),
            an_object(
                "bundle",
                "old",
                ("False", "Deleting", "is being deleted: 1 job left to stop"),
                spec=ONE_JOB,
                metadata=deleting,
            ),
            an_object("bundle", "new", ("True", "AllRunning", "1 of 1 job running"), spec=ONE_JOB, metadata=deleting),
        ],
        "jobs": [a_running_job("old/primary/a", "node-a", 8)],
        "reservations": [],
        "templates": [an_object("template", "encode", ("True", "Valid", "is valid and lists 2 images"))],
        "schedules": [],
        "webhooks": [],
        "alerts": [],
        "volumes": [],
        "edges": [],
        "addresses": [],
        "routes": [],
        "node-services": [],
        "interruptions": [],
        "drains": [],
        "migrations": [],
        "vdisks": [
            an_object("vdisk", "disk-a", ("False", "Formatting", "10 of 100 GiB"), age=55),
            an_object("vdisk", "disk-c", ("True", "Mounted", "on node-a"), age=5500),
        ],
    }.items():
        api.lists(plural, *items)
    lost = a_running_job("news/primary/a", "node-b", 7)
    lost["status"]["conditions"] = [a_condition("Ready", *silent_job)]
    api.lists("jobs", lost)
    api.on("GET effects", Response({"items": []}))
    api.on("GET events", Response({"items": []}))
    lines = ["get resources", "get resources --all --no-headers", "describe node node-a", "describe bundle old"]
    golden("cli/a-bad-minute.txt", "\n".join(f"$ rmctl {line}\n{rmctl(*line.split()).out}" for line in lines))


def test_json_output_is_an_object_for_a_name_and_a_list_for_a_kind(fleet: FakeApi, rmctl: Rmctl) -> None:
    single = json.loads(rmctl("get", "pool/local", "-o", "json").out)
    several = json.loads(rmctl("get", "pools", "-o", "json").out)
    assert (single["kind"], several["kind"], several["metadata"]) == ("pool", "List", {"resourceVersion": "7"})
    assert several["items"] == [single]


@pytest.mark.req("B37", "B40")
def test_untrusted_strings_are_escaped(fleet: FakeApi, rmctl: Rmctl) -> None:
    node = an_object("node", "node-a", ("False", "Lost", "is lost: \x1b[2J\x1b[31mX\u202e"), spec={"pool": "local"})
    fleet.lists("nodes", node)
    fleet.on("GET jobs/hello.primary.web/log", Response("fine\n\x1b[2J\x1b[31mX\tend\n"))
    fleet.on("GET events", Response({"items": [{**EVENTS[0], "message": "a\nb\x1b[0m"}]}))
    printed = [
        rmctl(*args.split()).out
        for args in ("get nodes", "describe node node-a", "logs hello/primary/web", "events", "get nodes -o yaml")
    ]
    assert [text for text in printed if not text.replace("\n", "").replace("\t", "").isprintable()] == []
    assert "is lost: \\x1b[2J\\x1b[31mX\\u202e" in printed[0]
    assert printed[2] == "fine\n\\x1b[2J\\x1b[31mX\tend\n"
    message = json.loads(rmctl("get", "node/node-a", "-o", "json").out)["status"]["conditions"][0]["message"]
    assert message == "is lost: \x1b[2J\x1b[31mX\u202e"


@pytest.mark.req("B84", "S20")
def test_piped_table_output_ignores_the_terminal_width(
    fleet: FakeApi, rmctl: Rmctl, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "20")
    narrow = rmctl("get", "jobs")
    monkeypatch.setenv("COLUMNS", "abc")
    assert rmctl("get", "jobs") == narrow
    assert "\x1b" not in narrow.out


def test_get_resources_works_with_an_older_server_that_has_fewer_kinds(api: FakeApi, rmctl: Rmctl) -> None:
    pools = {"name": "pools", "singularName": "pool", "namespaced": False}
    api.on("GET /apis/rmctl/v1", Response({"resources": [pools]}))
    api.lists("pools", *the_demo()["pools"])
    result = rmctl("get", "resources", "-o", "name")
    assert (result.code, result.out) == (0, "pool/local\n")
