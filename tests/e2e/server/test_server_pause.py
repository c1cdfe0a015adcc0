"""A paused server warns every client that reads or changes resources."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from rmctl.store import pauses
from rmctl.store.db import meta
from tests.support.http_serving import API, ApiServer, a_document, serving

TABLE = {"Accept": "application/json;as=Table;v=v1;g=meta.k8s.io,application/json"}
PAUSED = (
    "server is paused: nothing will start or stop until you run `rmctl resume server`. "
    "Paused since 2001-09-09T01:46:40Z"
)
BUNDLE = "namespaces/default/bundles/ch-1"


@pytest.fixture
def served() -> Iterator[ApiServer]:
    with serving() as server:
        server.put_pool()
        server.apply(a_document())
        yield server


@pytest.fixture
def paused(served: ApiServer) -> ApiServer:
    hold = {"reason": "a storm", "by": "anna", "since": 1_000_000_000.5}
    served.store.write(lambda tx: meta.put(tx, pauses.HOLD, hold))
    return served


def warnings(served: ApiServer) -> dict[str, str]:
    """Returns the Warning header for each type of request."""
    change = {"spec": {"restartedAt": "2026-01-01T00:00:00Z"}}
    batch = {"documents": [a_document()], "fieldManager": "rmctl"}
    responses = {
        "list": served.client.get(f"{API}/bundles", headers=TABLE),
        "get": served.client.get(f"{API}/{BUNDLE}", headers=TABLE),
        "apply": served.client.post(f"{API}/batch", json=batch),
        "plan": served.client.post(f"{API}/plan", json=batch),
        "restart": served.patch(BUNDLE, change),
    }
    assert {response.status_code for response in responses.values()} == {200}
    return {name: response.headers.get("Warning", "") for name, response in responses.items()}


def test_a_paused_server_warns_on_reads_and_writes(paused: ApiServer) -> None:
    assert set(warnings(paused).values()) == {f'299 - "the {PAUSED} (a storm)."'}


def test_a_paused_server_warns_on_watches(paused: ApiServer) -> None:
    with paused.client.stream("GET", f"{API}/bundles", params={"watch": "1"}) as response:
        assert response.headers["Warning"] == f'299 - "the {PAUSED} (a storm)."'


@pytest.mark.parametrize(("by", "source"), [(BUNDLE, ""), ("pools/local", " along with pool/local")])
def test_writing_to_a_paused_resource_returns_a_warning(served: ApiServer, by: str, source: str) -> None:
    pause = {"metadata": {"annotations": {"rmctl/paused": "a look"}}}
    assert "Warning" not in served.patch(by, pause).headers
    paused = "bundle/ch-1" if not source else "pool/local"
    text = f'299 - "bundle/ch-1 is paused{source}: a look. Run `rmctl resume {paused}` to resume it"'
    assert served.apply(a_document()).headers.get_list("Warning") == [text]
    assert served.patch(BUNDLE, {"spec": {"priority": 5}}).headers.get_list("Warning") == [text]


def test_a_server_that_is_not_paused_gives_no_warning(served: ApiServer) -> None:
    assert set(warnings(served).values()) == {""}


def test_why_mentions_the_pause_and_suggests_resume_first(paused: ApiServer) -> None:
    explanation = paused.get(f"{BUNDLE}/why")
    assert (
        explanation["sentence"] == f"bundle/ch-1 has not been reconciled since its last change. The {PAUSED} (a storm)."
    )
    assert explanation["next"][0] == "rmctl resume server"


@pytest.mark.parametrize("path", ["/ui", "/ui/bundle/ch-1"])
def test_the_web_pages_show_the_pause(paused: ApiServer, path: str) -> None:
    page = paused.client.get(path, headers={"Accept": "text/html"}).text
    assert f"The {PAUSED} (a storm)." in page.replace("<code>", "`").replace("</code>", "`")
    assert "<code>rmctl resume server</code>" in page
