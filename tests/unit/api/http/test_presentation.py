"""How resources are presented: table columns, summary sentences, log tails and the OpenAPI document."""

from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from rmctl.api.http.openapi.v3 import document
from rmctl.api.http.operations.job_logs import GAP_NOTICE, new_output
from rmctl.api.http.presentation import read_tiers
from rmctl.api.http.resources.tables import accepts_table
from rmctl.controllers.registry import WATCHES
from rmctl.resources.registry import KINDS
from rmctl.store import resources
from rmctl.store.store import Store
from tests.support.builders import POOL, a_pool
from tests.support.cli_objects import (
    NOW,
    ONE_JOB,
    a_crashing_job,
    a_job,
    a_node,
    a_running_job,
    a_waiting_job,
    ago,
    an_object,
    the_demo,
)
from tests.support.fake_environment import FakeClock
from tests.support.presenting import sentence, summarize

TIERS = the_demo()["pools"][0]["spec"]
SAMPLES = [
    *(resource for kind in the_demo().values() for resource in kind),
    a_crashing_job(),
    a_crashing_job(nextStartAt=ago(1), lastExit={"at": ago(2), "signal": 9}),
    a_waiting_job("x/primary/y"),
    a_job("x/primary/y", ("True", "Completed", "completed: exit 0"), lastExit={"at": ago(2), "code": 0}),
    a_job("x/primary/y", ("False", "Dormant", "is stopped"), phase="dormant"),
    a_running_job("x/primary/stopped", "node-a", 4242, spec={"active": False}),
    a_job("x/primary/y", ("False", "Stopping", "")),
    a_node(
        "node-d",
        2,
        1,
        spec={"cordoned": True, "cordonReason": "disk"},
        noSchedule=[{"reason": "Cordoned", "by": "spec"}],
    ),
    a_node("node-e", 2, 1, spec={"tier": "spot", "pool": "other"}, noSchedule=[{"reason": "Draining", "by": "ana"}]),
    an_object("bundle", "behind", ("True", "AllRunning", "runs"), spec=ONE_JOB, generation=2, observed=1),
    an_object(
        "bundle", "going", ("False", "Deleting", "1 job left"), spec=ONE_JOB, metadata={"deletionTimestamp": ago(3)}
    ),
    an_object(
        "bundle",
        "kept",
        ("False", "Deleting", ""),
        spec=ONE_JOB,
        metadata={"deletionTimestamp": ago(90), "finalizers": ["rmctl/jobs", "x"]},
    ),
    an_object(
        "bundle",
        "failing",
        ("False", "ReconcileFailed", "failed to reconcile and will be retried: why"),
        spec=ONE_JOB,
        metadata={"deletionTimestamp": ago(90), "finalizers": ["a/b"]},
    ),
    an_object(
        "pool", "lines", ("False", "ReconcileFailed", "will be retried: ValueError: no\n  second line"), spec=TIERS
    ),
    an_object("pool", "broken", ("False", "InvalidTier", "tier x: two"), spec=TIERS),
    an_object("template", "plain", ("True", "Valid")),
]


def test_table_rows_and_summary_sentences_match_the_golden_file(golden: Callable[[str, str], None]) -> None:
    """`get` and kubectl print the row; `describe`, `why` and the web UI print the sentence."""
    tiers = {"local": "local"}
    lines = (
        f"{' | '.join(summarize(sample, now=NOW, tiers=tiers))}\n{sentence(sample, now=NOW)}\n" for sample in SAMPLES
    )
    golden("cli/summaries.txt", "\n".join(lines))


def test_a_registered_node_is_in_the_fixed_tier_of_its_pool(tmp_path: Path) -> None:
    cloud = {"name": "cloud", "kind": "aws", "scaleOut": "elastic"}
    rack = {"name": "rack", "kind": "local-servers", "scaleOut": "fixed"}
    with closing(Store.open(tmp_path, FakeClock(), WATCHES)) as store:
        store.write(lambda tx: resources.create(tx, POOL, a_pool(tiers=[cloud, rack])))
        with store.read() as tx:
            assert summarize(a_node("node-a", 1, 1), tiers=read_tiers(tx)).where == "rack, zone-a"


def test_a_document_that_fails_validation_still_gets_a_row() -> None:
    job = a_running_job("x/primary/y", "node-a", 7, fieldOfAnotherRelease=1)
    assert summarize(job, now=NOW) == ("True", "Running", "-", "is running on node-a")


@pytest.mark.parametrize(
    ("document", "expected"),
    [
        (a_job("x/primary/y", ("False", "Stopping", "winds down")), "job/x/primary/y winds down."),
        (a_job("x/primary/y", ("False", "DataLost", "is gone")), "job/x/primary/y: is gone."),
        (an_object("note", "n", ("True", "Written", "is written")), "note/n: is written."),
        (an_object("note", "n", ("False", "Paused", "rests")), "note/n rests."),
    ],
)
def test_the_reason_and_not_the_wording_decides_how_a_message_joins_the_name(document, expected: str) -> None:
    assert sentence(document, now=NOW) == expected


def test_a_pending_deletion_reports_what_is_blocking_it() -> None:
    failing = an_object(
        "bundle",
        "b",
        ("False", "NoDefinition", 'no definition of bundle in project "default"'),
        spec=ONE_JOB,
        metadata={"deletionTimestamp": ago(90), "finalizers": ["a/b"]},
    )
    assert sentence(failing, now=NOW).endswith(': no definition of bundle in project "default"; waiting for a/b')


@pytest.mark.parametrize(
    ("before", "now", "new"),
    [
        (b"", b"one", b"one"),
        (b"one", b"one two", b" two"),
        (b"x" * 2000 + b"end", b"x" * 1500 + b"end" + b"more", b"more"),
    ],
)
def test_following_a_log_tail_skips_overlapping_output(before, now, new):
    assert new_output(before, now) == new


@pytest.mark.parametrize(
    ("before", "now", "new"),
    [
        (b"1\n2\n", b"7\n8\n9", GAP_NOTICE + b"8\n9"),
        (b"1\n2", b"7\n8\n9", b"\n" + GAP_NOTICE + b"8\n9"),
        (b"1\n2", b"789", b"\n" + GAP_NOTICE + b"789"),
    ],
)
def test_following_a_log_tail_marks_gaps_and_resumes_at_a_line_boundary(before, now, new):
    assert new_output(before, now) == new


def test_a_table_is_served_only_if_accept_lists_it_before_plain_json():
    table = "application/json;as=Table;v=v1;g=meta.k8s.io"
    assert accepts_table(f"{table},application/json")
    assert not accepts_table(f"application/json,{table}")
    assert not accepts_table("*/*")


def test_every_openapi_reference_resolves():
    schemas = document()["components"]["schemas"]
    references = set()

    def walk(value):
        if isinstance(value, dict):
            if isinstance(value.get("$ref"), str):
                references.add(value["$ref"].removeprefix("#/components/schemas/"))
            for inner in value.values():
                walk(inner)
        elif isinstance(value, list):
            for inner in value:
                walk(inner)

    walk(document())
    assert references <= schemas.keys()
    assert {f"rmctl.v1.{kind.name}" for kind in KINDS} <= schemas.keys()
