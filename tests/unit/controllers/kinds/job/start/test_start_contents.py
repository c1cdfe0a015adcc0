"""What a start command carries: the number of its release, and the keys of `secretEnvFrom`."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.api.http.problems import Problem
from rmctl.api.http.secret_holders import find_holders
from rmctl.store.auth import secret_retention, secrets
from tests.fixtures.controller_fleets import api_user, four_cpu_fleet  # noqa: F401
from tests.support.api_user import ApiUser
from tests.support.builders import a_bundle, a_job_entry
from tests.support.elastic_fleet import ElasticFleet

SHOP, WEB = "bundle/shop", "job/shop/primary/web"


def web(**fields: Any) -> dict[str, Any]:
    return a_bundle(a_job_entry(**fields), update={"canary": 1})


def releases(fleet: ElasticFleet) -> list[tuple[str, int]]:
    return [(start.spec.env["V"], start.owner_generation) for start in fleet.agents["n1"].starts]


def set_keys(fleet: ElasticFleet, values: dict[str, str]) -> None:
    fleet.secrets |= {("default", "app", key): value for key, value in values.items()}
    fleet.write(lambda tx: [secrets.put(tx, "default", "app", key, value) for key, value in values.items()])
    fleet.advance(6)


def test_held_and_added_jobs_start_under_the_old_number(fleet: ElasticFleet, user: ApiUser) -> None:
    for version in "12":
        user.apply(SHOP, web(count=2, env={"V": version}))
    fleet.exit(f"{WEB}-2", 1)
    user.scale(SHOP, "web", 3)
    fleet.advance(10)
    user.promote(SHOP)
    assert releases(fleet) == [("1", 1), ("1", 1), ("2", 2), ("1", 1), ("1", 1), ("2", 3), ("2", 3)]


def test_a_kept_spec_restarts_under_the_old_number(fleet: ElasticFleet, user: ApiUser) -> None:
    user.apply(SHOP, web(env={"V": "1"}))
    user.apply(SHOP, web(env={"V": "2"}, requirements={"requiredCapacity": 99}))
    fleet.exit(WEB, 1)
    fleet.advance(10)
    assert releases(fleet) == [("1", 1), ("1", 1)]


def test_every_usable_key_becomes_a_variable_unless_the_job_sets_it(fleet: ElasticFleet, user: ApiUser) -> None:
    spec = web(secretEnvFrom="app", env={"B": "own"}, secretEnv={"C": {"secret": "app", "key": "A"}})
    with pytest.raises(Problem, match="app has no keys"):
        user.apply(SHOP, web(secretEnvFrom="app"))
    set_keys(fleet, {"A": "a", "B": "b", "C": "c", "tls.crt": "d", "RM_JOB": "e"})
    user.apply(SHOP, spec)
    fleet.advance(1)
    set_keys(fleet, {"B": "changed", "NEW": "f"})
    assert [start.secrets for start in fleet.agents["n1"].starts] == [{"A": "a", "C": "a"}]
    with fleet.store.read() as tx:
        assert [holder[1:] for holder in find_holders(tx, [fleet.get(WEB)])] == [("app", "NEW", True)]


def test_a_job_neither_stops_nor_starts_while_its_secret_is_missing(fleet: ElasticFleet) -> None:
    fleet.apply(SHOP, web())
    fleet.apply(SHOP, web(secretEnvFrom="app"))
    fleet.apply("bundle/new", web(secretEnvFrom="app"))
    assert fleet.get(WEB).status.deferred.reason == "NoSecret"
    set_keys(fleet, {"A": "a"})
    assert [start.secrets for start in fleet.agents["n1"].starts] == [{}, {"A": "a"}, {"A": "a"}]


def test_the_keys_that_an_apply_has_set_are_retained(fleet: ElasticFleet) -> None:
    fleet.apply(SHOP, web(secretEnvFrom="app"))
    fleet.write(lambda tx: [secrets.mark_managed(tx, "default", name, "A") for name in ("app", "other")])
    fleet.clock.time += 2 * secret_retention.RETENTION_SECONDS
    assert fleet.store.write(secret_retention.list_unused) == [("default", "other", "A")]
