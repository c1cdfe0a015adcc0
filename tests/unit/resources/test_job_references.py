"""References to the addresses of other jobs."""

from __future__ import annotations

import pytest

from rmctl.resources.kinds.job_fields.references import (
    JobReference,
    Place,
    job_reference,
    job_references,
    reference_of,
    reference_values,
)
from rmctl.resources.labels import pair_problem, uses_label


@pytest.mark.parametrize(
    ("name", "expected", "key"),
    [
        ("job.db.address", JobReference("", "db", "address"), "db"),
        ("job.db.port", JobReference("", "db", "port"), "db"),
        ("job.web.all", JobReference("", "web", "all"), "web.all"),
        ("job.shop/db.port", JobReference("shop", "db", "port"), "shop/db"),
        ("job.shop/web.all", JobReference("shop", "web", "all"), "shop/web.all"),
    ],
)
def test_a_reference_is_parsed_and_round_trips_through_its_key(name: str, expected: JobReference, key: str) -> None:
    assert job_reference(name) == expected
    assert expected.key == key
    assert reference_of(key)[:2] == expected[:2]


@pytest.mark.parametrize(
    "name",
    ["param.x", "job.db", "job.db.host", "job..port", "job.Db.port", "job.a/b/c.port", "job./db.port", "job.a/.port"],
)
def test_other_names_are_not_job_references(name: str) -> None:
    assert job_reference(name) is None


def test_job_references_are_extracted_from_strings() -> None:
    texts = ["x ${job.a.address}:${job.a.port}", "$${job.b.address}", "${node.address}"]
    assert list(job_references(texts)) == [JobReference("", "a", "address"), JobReference("", "a", "port")]


def test_references_resolve_to_addresses_and_ports() -> None:
    ipv4, ipv6 = (Place(job="s/primary/web", address=address, port=81) for address in ("10.0.0.5", "fd00::6"))
    peers = {"db": [Place(job="s/primary/db", address="10.0.0.7")], "web": [ipv6], "web.all": [ipv4, ipv6], "x": []}
    assert reference_values(peers) == {
        "job.db.address": "10.0.0.7",
        "job.web.address": "fd00::6",
        "job.web.port": "81",
        "job.web.all": "10.0.0.5:81,[fd00::6]:81",
    }


@pytest.mark.parametrize("bundle", ["shop", "x" * 63, "x" * 49 + "-" + "y" * 13])
def test_the_uses_label_is_valid_for_long_bundle_names(bundle: str) -> None:
    assert pair_problem(uses_label(bundle), "true") is None
