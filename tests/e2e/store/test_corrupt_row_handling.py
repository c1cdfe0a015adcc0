"""A corrupt row in a running server: lists skip it, and a forced deletion removes it."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from sqlalchemy import update

from rmctl.cli.main import main
from rmctl.store.db import tables
from tests.support.http_serving import API, TOKEN, ApiServer, a_document, serving

POOL = f"{API}/pools/spoilt"


@pytest.fixture
def served() -> Iterator[ApiServer]:
    """A server with two pools and a bundle."""
    with serving() as server:
        server.put_pool()
        server.put_pool("spoilt")
        assert server.apply(a_document()).status_code == 200
        yield server


def corrupt(served: ApiServer, kind: str, name: str, **columns: str) -> None:
    table = tables.resources
    statement = update(table).where(table.c.kind == kind, table.c.name == name).values(**columns)
    served.store.write(lambda tx: tx.write(statement))


@pytest.mark.parametrize("query", ["", "?limit=1", "?limit=10"])
def test_a_list_skips_a_corrupt_row_with_a_warning(served, query):
    corrupt(served, "pool", "spoilt", spec="{}")
    response = served.client.get(f"{API}/pools{query}")
    assert (response.status_code, [pool["metadata"]["name"] for pool in response.json()["items"]]) == (200, ["local"])
    assert "pool/spoilt was omitted: its database row is corrupt" in response.headers["Warning"]


def test_getting_a_corrupt_row_fails_with_a_hint(served):
    corrupt(served, "pool", "spoilt", spec="{}")
    response = served.client.get(POOL)
    assert (response.status_code, response.json()["reason"], response.json()["message"]) == (
        503,
        "CorruptRow",
        'pool "spoilt": its database row is corrupt',
    )
    assert "rmctl delete pool/spoilt --force --reason WHY" in response.json()["details"]["hint"]


@pytest.mark.parametrize(
    "command", ["get pool spoilt", "describe pool/spoilt", "why pool/spoilt", "label pool spoilt a=b"]
)
def test_the_cli_names_the_corrupt_row_and_suggests_a_fix(served, command, capsys, monkeypatch):
    corrupt(served, "pool", "spoilt", spec="{}")
    monkeypatch.setenv("RMCTL_TOKEN", TOKEN)
    server = f"--server=http://127.0.0.1:{served.port}"
    assert main([server, *command.split()]) == 5
    assert capsys.readouterr() == (
        "",
        (
            'rmctl: error: (CorruptRow) pool "spoilt": its database row is corrupt\n'
            "hint: restore a backup with rmctl restore, or remove it with "
            "rmctl delete pool/spoilt --force --reason WHY\n"
        ),
    )
    assert main([server, "delete", "pool/spoilt", "--force", "--reason", "rotten"]) == 0
    assert main([server, "get", "pool", "spoilt"]) == 3


def test_the_overview_page_reports_a_corrupt_row(served):
    corrupt(served, "pool", "spoilt", spec="{}")
    assert "1 row is corrupt: pool/spoilt." in served.client.get("/ui", headers={"Accept": "text/html"}).text


@pytest.mark.parametrize(
    "columns", [{"spec": "{}"}, {"spec": "no"}, {"status": "[1]"}, {"labels": "1"}, {"finalizers": "{"}]
)
def test_force_removes_the_row_whichever_column_is_corrupt(served, columns):
    corrupt(served, "pool", "spoilt", **columns)
    response = served.client.post(f"{POOL}/removal", json={"reason": "rotten"})
    assert response.status_code == 200, response.text
    assert served.client.get(POOL).status_code == 404
    assert [pool["metadata"]["name"] for pool in served.get("pools")["items"]] == ["local"]


def test_a_rejected_removal_leaves_the_row_unchanged(served):
    """A pool that a bundle references is in use, even if its row is corrupt."""
    corrupt(served, "pool", "local", labels="1")
    assert served.client.post(f"{API}/pools/local/removal", json={"reason": "x"}).status_code == 409
    assert served.client.get(f"{API}/pools/local").status_code == 503
