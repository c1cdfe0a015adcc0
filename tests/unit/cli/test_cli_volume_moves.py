"""`rmctl migrate --force` for a job that moves with its volume."""

from __future__ import annotations

from tests.support.cli_objects import an_object
from tests.support.fake_api import Response

FORCED = {"action": "move", "force": True, "reason": "bad disk"}
OPERATION = "volumes/pg_data/operation"


def migrate(api, rmctl):
    api.lists("volumes", an_object("volume", "pg_data", ("True", "Unused")))
    api.on(f"POST {OPERATION}", Response({"id": "1"}, 202))
    result = rmctl("migrate", "volume/pg_data", "--force", "--reason", "bad disk", "--no-wait")
    return result.code, result.err, [request.body for request in api.sent("POST", OPERATION)]


def test_force_and_its_reason_reach_the_server(api, rmctl):
    assert migrate(api, rmctl) == (0, "", [FORCED])
