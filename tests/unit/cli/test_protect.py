"""`rmctl protect`."""

from __future__ import annotations

from datetime import datetime

import pytest

from rmctl.cli.commands.protect import parse_end
from rmctl.resources.kinds.job_protection import PROTECTED_UNTIL
from tests.support.fake_api import Response


def test_a_protection_is_an_annotation(api, rmctl):
    api.on("PATCH bundles/hello", Response({"kind": "Bundle"}))
    protected = rmctl("protect", "bundle/hello", "--until", "9000-01-01T01:00:00+01:00")
    assert protected.out == "bundle/hello protected until 9000-01-01T00:00:00Z\n"
    assert rmctl("protect", "hello", "--clear").out == "bundle/hello protection cleared\n"
    bodies = [request.body["metadata"]["annotations"] for request in api.sent("PATCH", "bundles/hello")]
    assert bodies == [{PROTECTED_UNTIL: "9000-01-01T00:00:00Z"}, {PROTECTED_UNTIL: None}]


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ((), "exactly one of --until, --for and --clear"),
        (("--for", "1h", "--clear"), "exactly one of"),
        (("--until", "24:00"), '--until "24:00": expected HH:MM'),
        (("--until", "2020-01-01T00:00:00Z"), "is in the past"),
        (("--for", "0s"), "--for"),
    ],
)
def test_bad_options_are_usage_errors(rmctl, options, error):
    assert error in rmctl("protect", "bundle/hello", *options).err


@pytest.mark.parametrize(("text", "expected"), [("22:00", (2026, 6, 1, 22)), ("9:00", (2026, 6, 2, 9))])
def test_a_time_of_day_is_its_next_occurrence_in_local_time(text, expected):
    now = datetime(2026, 6, 1, 9).astimezone().timestamp()
    assert parse_end(text, now) == datetime(*expected).astimezone().timestamp()
