"""The 0.2.0 client does not tell the server about `--delete-volumes`, so it may not leave persistent data behind."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.http_serving import API, ApiServer, a_document, serving
from tests.support.stored_volumes import put_volume

OLD, NEW = {"User-Agent": "rmctl/0.2.0"}, {"User-Agent": "rmctl/0.3.0"}


def a_shop(*volumes: str | dict[str, str], image: str = "db:1") -> dict[str, object]:
    mounts = {"/data": "pg"} if volumes else {}
    job = {"jobName": "db", "image": image, "container": {"volumes": mounts}}
    return a_document(name="shop", spec={"pool": "local", "volumes": volumes, "jobs": [job]})


@pytest.fixture
def served() -> Iterator[ApiServer]:
    with serving() as server:
        server.put_pool()
        assert server.apply(a_shop("pg")).is_success
        yield server


@pytest.mark.parametrize(
    ("name", "labels"),
    [("shop.primary.pg", {}), ("shop.primary.db.scratch", {}), ("named", {"compose-project": "shop"})],
)
def test_deleting_a_bundle_with_persistent_data_fails(served: ApiServer, name: str, labels: dict[str, str]) -> None:
    put_volume(served, name, **labels)
    single = served.client.delete(f"{API}/bundles/shop", headers=OLD)
    assert (single.status_code, f"volume/{name.replace('.', '/')}" in single.text) == (409, True)
    body = {"resources": [{"kind": "bundle", "name": "shop"}]}
    (item,) = served.client.post(f"{API}/batch/delete", json=body, headers=OLD).json()["items"]
    assert (item["outcome"], item["error"]["code"]) == ("skipped", 409)

    assert served.client.delete(f"{API}/bundles/shop", headers=NEW).is_success
    assert served.client.delete(f"{API}/bundles/shop", headers=OLD).status_code == 409  # --ignore-not-found hides a 404


def test_scoped_volumes_and_those_of_other_bundles_do_not_prevent_a_deletion(served: ApiServer) -> None:
    put_volume(served, "shop.primary.pg", persistent=False)
    put_volume(served, "shopping.primary.pg")
    put_volume(served, "shop")
    assert served.client.delete(f"{API}/bundles/shop", headers=OLD).is_success


def test_an_apply_that_stops_mounting_persistent_data_fails(served: ApiServer) -> None:
    def apply(document: object, headers: dict[str, str]) -> int:
        body = {"documents": [document], "fieldManager": "rmctl"}
        return served.client.post(f"{API}/batch", json=body, headers=headers).status_code

    put_volume(served, "shop.primary.pg")
    put_volume(served, "named")
    assert apply(a_shop(), OLD) == 409
    assert apply(a_shop("pg", image="db:2"), OLD) == 200
    assert apply(a_shop({"name": "pg", "use": "named"}), NEW) == 200
    assert apply(a_shop("pg"), OLD) == 409  # the 0.2.0 client ignores a compose volume's name
