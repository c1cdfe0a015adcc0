"""`backup.request` and `status.lastBackup.request`, with all controllers and scripted agents."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.controllers.kinds.volume.backups import RETRY_SECONDS
from rmctl.resources.records.copy_requests import BackUp
from rmctl.resources.records.effect import Deferred, Rejected
from tests.fixtures.controller_fleets import one_node_fleet_with_backup_secret  # noqa: F401
from tests.support.elastic_fleet import ElasticFleet
from tests.support.shop_volume import PG, YEARLY, run, shop_with_data

pytestmark = pytest.mark.slow
REPOSITORY = "/backups/default/shop.primary.pg_data"


def request(fleet: ElasticFleet, text: str | None, **policy: Any) -> None:
    fleet.apply(PG, {"backup": {**YEARLY, **policy, "request": text}})


def answer(fleet: ElasticFleet, result: Any) -> None:
    fleet.copy_result = lambda _, sent: result if isinstance(sent.request, BackUp) else None


def outcome(fleet: ElasticFleet) -> tuple[str | None, int]:
    """Return the request that the last backup satisfies, and the number of backups in the repository."""
    return fleet.get(PG).status.last_backup.request, len(fleet.storage.snapshots[REPOSITORY])


def message(fleet: ElasticFleet) -> str:
    return str(fleet.get(PG).status.conditions[0].message)


@pytest.fixture
def shop(fleet: ElasticFleet) -> ElasticFleet:
    shop_with_data(fleet)
    request(fleet, None)
    assert outcome(fleet) == (None, 1)
    return fleet


@pytest.mark.parametrize("stop", [False, True])
def test_a_new_text_takes_one_backup(shop: ElasticFleet, stop: bool) -> None:
    request(shop, "db:17", stop=stop)
    shop.advance(3600, step=300)
    assert outcome(shop) == ("db:17", 2)
    run(shop, "backup")
    assert outcome(shop) == ("db:17", 3)


def test_a_request_for_the_first_backup_takes_only_that(fleet: ElasticFleet) -> None:
    shop_with_data(fleet)
    request(fleet, "db:17")
    fleet.advance(60, step=10)
    assert outcome(fleet) == ("db:17", 1)


@pytest.mark.parametrize("texts", [[None, "a"], ["a", "b", "a"], ["a", None, "a"]])
def test_a_backup_that_began_earlier_does_not_satisfy_it(shop: ElasticFleet, texts: list[str | None]) -> None:
    answer(shop, Deferred("working", 1))
    request(shop, texts[0])
    earlier = shop.get(PG).status.operation or run(shop, "backup")
    for text in texts[1:]:
        request(shop, text)
    answer(shop, None)
    shop.advance(10)
    assert shop.get(PG).status.find_operation(earlier.id).backup.request is None
    assert outcome(shop) == ("a", 3)


def test_a_text_that_returns_needs_another_backup(shop: ElasticFleet) -> None:
    request(shop, "a")
    request(shop, None)
    answer(shop, Deferred("working", 1))
    request(shop, "a")
    assert outcome(shop) == (None, 2)


@pytest.mark.parametrize("stop", [False, True])
def test_a_failed_backup_is_reported_and_retried(shop: ElasticFleet, stop: bool) -> None:
    answer(shop, Rejected("disk full"))
    request(shop, "a", stop=stop)
    shop.advance(10)
    assert outcome(shop) == (None, 1)
    assert "the last backup failed: disk full; the next attempt is at" in message(shop)
    answer(shop, None)
    shop.advance(RETRY_SECONDS + 60, step=60)
    assert outcome(shop) == ("a", 2)


def test_a_restart_of_the_server_repeats_nothing(shop: ElasticFleet) -> None:
    answer(shop, Deferred("working", 1))
    request(shop, "a")
    shop.restart_server()
    answer(shop, None)
    shop.advance(10)
    shop.restart_server()
    shop.advance(10)
    assert outcome(shop) == ("a", 2)


def test_a_reset_does_not_repeat_it(shop: ElasticFleet) -> None:
    request(shop, "a")
    run(shop, "reset")
    shop.advance(60, step=10)
    assert len(shop.storage.snapshots[REPOSITORY]) == 2


def test_it_does_not_displace_the_backups_of_other_data(shop: ElasticFleet) -> None:
    run(shop, "reset")
    request(shop, "a")
    shop.advance(60, step=10)
    assert len(shop.storage.snapshots[REPOSITORY]) == 1
    assert 'backup.request "a" is waiting for it, or for `rmctl volume backup shop/primary/pg_data`' in message(shop)
    run(shop, "backup")
    shop.advance(60, step=10)
    assert outcome(shop) == ("a", 2)


def test_retention_treats_it_as_a_manual_backup(shop: ElasticFleet) -> None:
    sent: list[Any] = []
    shop.copy_result = lambda _, command: sent.append(command.request)
    request(shop, "a", keep={"last": 1})
    assert [(each.trigger, each.keep) for each in sent if isinstance(each, BackUp)] == [("manual", ())]
