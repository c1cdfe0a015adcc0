"""A bundle records the user who created it, and no request can change that."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import httpx2
import pytest

from rmctl.api.http.services import Caller
from rmctl.resources.names import Ref
from rmctl.store import resources
from tests.support.builders import a_bundle, a_job_entry
from tests.support.http_serving import API, USER, ApiServer, a_document, serving

CHANGED = a_bundle(a_job_entry(command=["sleep", "2"]))
IGNORED = "metadata.user is set by the server; the submitted value was ignored"


@pytest.fixture(scope="module")
def served() -> Iterator[ApiServer]:
    with serving(tokens={"of-ana": Caller("ana", "operator")}) as server:
        server.put_pool()
        yield server


def create_as_ana(served: ApiServer, name: str, **metadata: Any) -> httpx2.Response:
    url, headers = f"http://127.0.0.1:{served.port}{API}/bundles", {"Authorization": "Bearer of-ana"}
    return httpx2.post(url, json=a_document(name=name, **metadata), headers=headers, trust_env=False)


def user_of(served: ApiServer, name: str) -> str | None:
    metadata = served.get(f"bundles/{name}")["metadata"]
    assert metadata in [item["metadata"] for item in served.get("bundles")["items"]]
    assert "rmctl/user" not in metadata.get("annotations", {})
    return metadata.get("user")


def test_the_user_comes_from_the_token_or_the_socket(served: ApiServer) -> None:
    assert IGNORED in create_as_ana(served, "by-token", user="ben").headers["warning"]
    assert served.apply(a_document(name="by-socket"), a_document("pool", "other")).is_success
    assert (user_of(served, "by-token"), user_of(served, "by-socket")) == ("ana", USER)
    assert "user" not in served.get("pools/other")["metadata"]


def test_no_write_changes_the_user(served: ApiServer) -> None:
    path, document = "bundles/edited", a_document(name="edited", spec=CHANGED, user="ben")
    create_as_ana(served, "edited", annotations={"a": "1"})
    for write in (
        lambda: served.client.put(f"{API}/{path}", json=served.get(path)),
        lambda: served.apply(document, force=True),
        lambda: served.client.put(f"{API}/{path}", json=document),
        lambda: served.patch(path, {"metadata": {"user": "ben", "annotations": None}}),
        lambda: served.patch(path, [{"op": "remove", "path": "/metadata/user"}], "json-patch+json"),
    ):
        assert write().is_success
        assert user_of(served, "edited") == "ana"


def test_a_submitted_annotation_is_ignored(served: ApiServer) -> None:
    """Version 0.2.0 accepted it like any other annotation."""
    annotations = {"rmctl/user": "ben", "team": "web"}
    response = create_as_ana(served, "forged", annotations=annotations)
    assert (response.status_code, "rmctl/user is reserved" in response.headers["warning"]) == (201, True)
    assert served.get("bundles/forged")["metadata"]["annotations"] == {"team": "web"}

    served.store.write(lambda tx: resources.create(tx, Ref("bundle", "unowned", "default"), a_bundle()))
    for name, user in (("forged", "ana"), ("unowned", None)):
        document = a_document(name=name, annotations=annotations)
        assert served.apply(document, force=True).is_success
        assert served.client.put(f"{API}/bundles/{name}", json=document).is_success
        assert served.patch(f"bundles/{name}", {"metadata": {"annotations": annotations}}).is_success
        assert user_of(served, name) == user


def test_an_edit_does_not_give_an_older_bundle_a_user(served: ApiServer) -> None:
    served.store.write(lambda tx: resources.create(tx, Ref("bundle", "older", "default"), a_bundle()))
    assert served.apply(a_document(name="older", spec=CHANGED)).is_success
    assert user_of(served, "older") is None


def test_undoing_a_deletion_restores_the_user(served: ApiServer) -> None:
    create_as_ana(served, "restored")
    assert served.client.delete(f"{API}/bundles/restored").is_success
    response = served.client.post(f"{API}/undo", json={"resources": [{"kind": "bundle", "name": "restored"}]})
    assert response.is_success, response.text
    assert user_of(served, "restored") == "ana"
