"""`rmctl protect`."""

from __future__ import annotations

import time
from datetime import datetime

import pytest

from rmctl.cli.commands.protect import parse_end
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job_fields.protection import PROTECTED_UNTIL
from tests.support.fake_api import Response

SOON, LATER = (rfc3339(int(time.time()) + days * 86_400) for days in (1, 2))
BUNDLE, JOB = "bundle/tv", "job/tv/primary/j"


def serve(api, bundle=None, job=None, **status):
    for kind, name, until, fields in (
        ("bundle", "tv", bundle, {}),
        ("job", "tv.primary.j", job, {"spec": {"bundle": "tv"}, "status": {"phase": "running", **status}}),
    ):
        metadata = {"name": name, "annotations": {PROTECTED_UNTIL: until} if until else {}}
        document = {"kind": kind, "metadata": metadata, **fields}
        api.lists(f"{kind}s", document)
        api.on(f"PATCH {kind}s/{name}", Response(document))


def test_a_protection_is_an_annotation(api, rmctl):
    serve(api, bundle=SOON)
    protected = rmctl("protect", BUNDLE, "--until", LATER.replace("Z", "+00:00"))
    assert (protected.out, protected.err) == (f"{BUNDLE} protected until {LATER}\n", "")
    cleared = rmctl("protect", "tv", "--clear")
    assert (cleared.out, cleared.err) == (f"{BUNDLE} protection cleared\n", "")
    bodies = [request.body["metadata"]["annotations"] for request in api.sent("PATCH", "bundles/tv")]
    assert bodies == [{PROTECTED_UNTIL: LATER}, {PROTECTED_UNTIL: None}]


@pytest.mark.parametrize(("target", "other"), [(JOB, BUNDLE), (BUNDLE, JOB)])
def test_clearing_names_the_protection_that_still_applies(api, rmctl, target, other):
    serve(api, **{other.partition("/")[0]: LATER})
    result = rmctl("protect", target, "--clear")
    assert result.out == f"{target} unchanged\n"
    assert f"{other} is still protected until {LATER}; to end that too, run rmctl protect {other} --clear" in result.err


@pytest.mark.parametrize("target", [BUNDLE, JOB])
@pytest.mark.parametrize(
    ("state", "note"),
    [
        ({"bundle": LATER, "job": LATER}, f"had been protected for longer, until {LATER}"),
        ({"phase": "completed"}, "is not running, and only ready jobs are protected"),
        ({"phase": "stopping", "disruption": {"cause": "move"}}, f"{JOB} is already being moved or restarted"),
    ],
    ids=["shortened", "completed", "moving"],
)
def test_a_protection_that_does_less_than_expected_says_so(api, rmctl, target, state, note):
    serve(api, **state)
    assert note in rmctl("protect", target, "--until", SOON).err


def test_only_bundles_and_jobs_can_be_protected(rmctl):
    assert "node/g1: only bundles and jobs can be protected" in rmctl("protect", "node/g1", "--for", "1h").err


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ((), "exactly one of --until, --for and --clear"),
        (("--for", "1h", "--clear"), "exactly one of"),
        (("--until", "24:00"), '--until "24:00": expected HH:MM'),
        (("--until", "2020-01-01T00:00:00Z"), "is in the past"),
        (("--until", "9000-01-01T00:00:00Z"), '--until "9000-01-01T00:00:00Z": must be at most 7 days from now'),
        *((("--for", text), f'--for "{text}": expected a positive duration of at most 7d') for text in ("0s", "8d")),
    ],
)
def test_bad_options_are_usage_errors(rmctl, options, error):
    assert error in rmctl("protect", "bundle/hello", *options).err


@pytest.mark.parametrize(("text", "expected"), [("22:00", (2026, 6, 1, 22)), ("9:00", (2026, 6, 2, 9))])
def test_a_time_of_day_is_its_next_occurrence_in_local_time(text, expected):
    now = datetime(2026, 6, 1, 9).astimezone().timestamp()
    assert parse_end(text, now) == datetime(*expected).astimezone().timestamp()
