"""Page links, sessions and join tokens inherit the scope and lifetime of the token that created them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import httpx2
import pytest

from rmctl.controllers.registry import WATCHES
from rmctl.store.auth import api_tokens, node_credentials
from rmctl.store.queue import hashed
from rmctl.store.store import Store
from tests.support.fake_environment import FakeClock
from tests.support.http_serving import API, ApiServer, serving

WEEK = 7 * 86400


@pytest.fixture(scope="module")
def served() -> Iterator[ApiServer]:
    with serving() as server:
        yield server


@pytest.fixture
def browser(served: ApiServer) -> Iterator[httpx2.Client]:
    with httpx2.Client(base_url=f"http://127.0.0.1:{served.port}") as client:
        yield client


def issue(served: ApiServer, **fields: Any) -> dict[str, Any]:
    response = served.client.post(f"{API}/tokens/users", json={"name": "ana", "role": "admin", **fields})
    assert response.status_code == 201, response.text
    return dict(response.json())


def derive(browser: httpx2.Client, parent: dict[str, Any], path: str, **body: Any) -> dict[str, Any]:
    response = browser.post(f"{API}/{path}", json=body, headers={"Authorization": f"Bearer {parent['token']}"})
    assert response.status_code == 201, response.text
    return dict(response.json())


@pytest.mark.parametrize("end", ["replace", "revoke"])
def test_links_sessions_and_join_tokens_are_revoked_with_their_parent(served, browser, end):
    token = issue(served)
    used, unused = (derive(browser, token, "tokens/pages", act=True, ttlSeconds=WEEK) for _ in range(2))
    join = derive(browser, token, "tokens", node="n1")["token"]

    def are_valid() -> tuple[bool, ...]:
        with served.store.read() as tx:
            link, node = api_tokens.find(tx, unused["token"], "acting-page"), node_credentials.join_token(tx, join)
        return browser.get("/ui/server/pause").is_success, link is not None, node is not None

    assert browser.get(used["path"]).status_code == 303
    assert are_valid() == (True, True, True)
    if end == "replace":
        issue(served, role="viewer")
    else:
        assert served.client.delete(f"{API}/tokens/users/ana").is_success
    assert are_valid() == (False, False, False)
    response = browser.get(unused["path"])
    cause = "the token or certificate that created it was replaced" if end == "replace" else "or has been revoked"
    assert (response.status_code, cause in response.text) == (401, True)


def test_a_derived_credential_reports_the_expiry_of_its_parent(served, browser):
    token = issue(served, ttlSeconds=300)
    link = derive(browser, token, "tokens/pages", ttlSeconds=WEEK)
    join = derive(browser, token, "tokens", node="n1", ttlSeconds=WEEK)
    assert link["expiresAt"] == join["expiresAt"] == token["expiresAt"]


def test_a_link_expires_with_its_token():
    store = Store.in_memory(FakeClock(), WATCHES)
    try:
        store.write(lambda tx: api_tokens.issue(tx, "token", "user", "ana", "admin", ttl=60))
        store.write(lambda tx: api_tokens.issue(tx, "link", "page", "ana", "admin", ttl=WEEK, parent=hashed("token")))
        with store.read() as tx:
            before = api_tokens.find(tx, "link", "page")
            tx.now += 60
            assert (before is not None, api_tokens.find(tx, "link", "page")) == (True, None)
    finally:
        store.close()


def test_a_session_inherits_the_projects_of_its_token(served, browser):
    token = issue(served, projects=["shop", "blog"])
    assert served.get("tokens/users")["items"][0]["projects"] == token["projects"] == ["blog", "shop"]
    assert browser.get(derive(browser, token, "tokens/pages", act=True)["path"]).status_code == 303
    paths = ("/ui/jobs?project=shop", "/ui/jobs?project=bank", "/ui/fleet", "/ui/nodes", "/ui/server/pause")
    assert [browser.get(path).status_code for path in paths] == [200, 403, 403, 403, 403]


@pytest.mark.parametrize("projects", [[], "shop", ["Shop"], [""], [1], [f"p{number}" for number in range(65)]])
def test_no_token_is_issued_for_an_invalid_project_list(served, projects):
    response = served.client.post(f"{API}/tokens/users", json={"name": "eve", "role": "admin", "projects": projects})
    assert (response.status_code, response.json()["message"].startswith("projects")) == (422, True)
    assert "eve" not in [user["name"] for user in served.get("tokens/users")["items"]]
