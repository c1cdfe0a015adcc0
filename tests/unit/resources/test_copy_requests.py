"""The JSON form of the requests for a volume's copies."""

from __future__ import annotations

import json

import pytest

from rmctl.resources.records.copies import CopyRef
from rmctl.resources.records.copy_requests import BackUp, Repository, parse, to_document

COPY = {"name": "rmctl-default.pg_data-1"}


def test_a_request_survives_the_wire_and_does_not_print_its_secrets() -> None:
    request = BackUp(
        CopyRef(**COPY), Repository("/r", "backups", {"password": "hunter2"}), "h", dump_command=("a", "b")
    )
    assert parse(json.loads(json.dumps(to_document(request)))) == request
    assert "hunter2" not in repr(request)


@pytest.mark.parametrize(
    ("document", "problem"),
    [
        ({"kind": "RemoveCopy", "copy": COPY, "only_if_newer": True}, "only_if_newer"),
        ({"kind": "ShredCopy", "copy": COPY}, "ShredCopy"),
        ({"kind": "FillCopy", "copy": {"name": "../x"}}, "copy.name"),
        ({"kind": "FillCopy", "copy": {"name": "a:/etc"}}, "copy.name"),
    ],
)
def test_an_unknown_or_unsafe_request_is_rejected(document: dict, problem: str) -> None:
    with pytest.raises(ValueError, match=problem):
        parse(document)
