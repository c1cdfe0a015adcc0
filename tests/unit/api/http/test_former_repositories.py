"""A secret keeps the password of backups that no volume names any more, with the real API and controllers."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import httpx
import pytest

from rmctl.api.http.resources.endpoints import ROOT
from rmctl.api.http.services import Caller
from rmctl.store.auth.secrets import SecretFiles
from tests.fixtures.controller_fleets import one_node_fleet_with_backup_secret  # noqa: F401
from tests.support.elastic_fleet import ElasticFleet
from tests.support.http_serving import serving
from tests.support.shop_bundle import SHOP
from tests.support.shop_volume import PG, YEARLY, shop

pytestmark = pytest.mark.slow
SetPassword = Callable[..., str | None]


@pytest.fixture
def set_password(fleet: ElasticFleet, tmp_path: Path) -> Iterator[SetPassword]:
    """Sets a password and returns `oldPassword`. The volume has a backup with the password `a`."""
    files = SecretFiles(tmp_path / "secrets", lambda: "key")
    services = {"store": fleet.store, "now": lambda: fleet.clock.time, "tokens": {"admin": Caller("ada")}}
    with serving(secrets=files, **services) as served:

        def put(value: str, *, name: str = "backups", key: str = "password", status: int = 200) -> str | None:
            fleet.advance(5)
            url = f"http://127.0.0.1:{served.port}{ROOT}/namespaces/default/secrets/{name}/{key}"
            response = httpx.put(url, json={"value": value}, headers={"Authorization": "Bearer admin"})
            assert response.status_code == status, response.text
            fleet.advance(5)
            return files.value("default", name, "oldPassword")

        put("a")
        shop(fleet)
        back_up_to(fleet, "/backups")
        yield put


def back_up_to(fleet: ElasticFleet, to: str) -> None:
    fleet.apply(PG, {"backup": {**YEARLY, "to": to}})
    fleet.advance(5)
    assert fleet.get(PG).status.last_backup.repository.startswith(to)


def test_a_deleted_volume_s_password_is_kept(fleet: ElasticFleet, set_password: SetPassword) -> None:
    fleet.delete(SHOP)
    fleet.delete(PG)
    assert fleet.get(PG) is None
    assert set_password("mistyped") == "a"
    assert set_password("b") == "a"


def test_an_earlier_repository_s_password_is_kept_until_it_is_given_up(fleet, set_password: SetPassword) -> None:
    assert set_password("b") == "a"
    back_up_to(fleet, "/other")
    assert set_password("c", status=409) == "a"
    set_password("b", key="oldPassword")
    assert set_password("c") == "b"


def test_another_secret_gains_no_old_password(set_password: SetPassword) -> None:
    set_password("a", name="database")
    assert set_password("b", name="database") is None
