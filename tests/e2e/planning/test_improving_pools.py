"""`plan --improve` and `disruption.improve` as a user sees them, with a real server and agents."""

from __future__ import annotations

from tests.fixtures.processes import fleet_with_server  # noqa: F401
from tests.support.builders import a_pool
from tests.support.default_pool import a_service, send, set_up
from tests.support.fleet import Fleet
from tests.support.waiting import until


def words(fleet: Fleet, *arguments: str) -> str:
    return " ".join(fleet.rmctl(*arguments).out.split())


def test_a_previewed_action_runs_once_it_is_enabled(fleet: Fleet) -> None:
    set_up(fleet, 4)
    bundle = a_service() | {"resiliencePolicy": {"sameNode": "forbid"}}
    assert send(fleet, "apply", "bundle", "tv", bundle, "--wait").code == 0
    fleet.agent("n2", "--capacity", "4")
    action = "move job/tv/backup/web from n1 to n2"
    until(lambda: words(fleet, "plan", "--improve", "default"), lambda text: f"separate no {action} outdated" in text)
    for arguments, code, error in [
        (["nope"], 3, 'pool "nope" not found'),
        ([""], 2, 'expected the name of a pool, got ""'),
        (["default", "--lose", "node/n1"], 2, "--improve cannot be combined with --lose"),
    ]:
        result = fleet.rmctl("plan", "--improve", *arguments)
        assert (result.code, error in result.err) == (code, True), result
    assert send(fleet, "apply", "pool", "default", a_pool(disruption={"improve": ["separate"]})).code == 0
    until(lambda: words(fleet, "describe", "pool/default"), lambda text: f"separate done {action}" in text)
    assert "n2" in words(fleet, "get", "job/tv/backup/web")
