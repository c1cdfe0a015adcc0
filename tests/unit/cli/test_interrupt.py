"""`rmctl interrupt`: its request, output and input validation."""

from __future__ import annotations

import json

import pytest

from tests.support.cli_objects import an_object
from tests.support.cli_runs import CliResult, Rmctl
from tests.support.fake_api import FakeApi, Response

PATH = "nodes/interrupt"
NOTICE = an_object("interruption", "node-a", ("False", "Draining", "1 job left on node-a"))


@pytest.mark.parametrize(
    ("args", "fields"),
    [
        ((), {}),
        (("--deadline", "2m"), {"deadlineSeconds": 120}),
        (("--deadline", "2026-01-31T13:00:00+01:00"), {"deadline": "2026-01-31T12:00:00Z"}),
        (("--kind", "rebalance", "--reason", "rehearsal"), {"kind": "rebalance", "reason": "rehearsal"}),
    ],
)
def test_the_options_are_sent_to_the_server(
    api: FakeApi, rmctl: Rmctl, args: tuple[str, ...], fields: dict[str, object]
) -> None:
    api.on(f"POST {PATH}", Response({"items": [{"node": "node-a", "outcome": "created", "interruption": NOTICE}]}))
    next_step = "Next: rmctl get interruption/node-a -w, or rmctl uncordon node-a to withdraw it\n"
    assert rmctl("interrupt", "node/node-a", *args) == CliResult(0, "node/node-a interrupted\n", next_step)
    (sent,) = api.sent("POST", PATH)
    assert sent.body == {"nodes": ["node-a"], "kind": "spot-interruption", **fields}


def test_an_existing_interruption_is_reported_and_can_be_printed_as_json(api: FakeApi, rmctl: Rmctl) -> None:
    item = {"node": "node-a", "outcome": "unchanged", "interruption": NOTICE}
    api.on(f"POST {PATH}", Response({"items": [item]}))
    assert rmctl("interrupt", "node-a").out == "node/node-a already interrupted\n"
    assert json.loads(rmctl("interrupt", "node-a", "-o", "json").out) == NOTICE


@pytest.mark.parametrize(
    ("args", "error"),
    [
        (("--kind", "spot"), '--kind "spot": must be spot-interruption or rebalance'),
        (
            ("--deadline", "soon"),
            '--deadline "soon": expected a duration such as 2m, or a time such as 2026-01-31T12:00:00Z',
        ),
        (
            ("--deadline", "2026-01-31T12:00:00"),
            '--deadline "2026-01-31T12:00:00": expected a duration such as 2m, or a time such as 2026-01-31T12:00:00Z',
        ),
    ],
)
def test_invalid_input_is_rejected_with_the_option_name(
    api: FakeApi, rmctl: Rmctl, args: tuple[str, ...], error: str
) -> None:
    result = rmctl("interrupt", "node-a", *args)
    assert (result.code, result.err.splitlines()[0]) == (2, f"rmctl: error: {error}")
    assert api.sent("POST", PATH) == []
