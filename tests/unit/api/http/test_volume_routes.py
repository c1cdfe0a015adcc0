"""Who may do what to a volume's data, and how invalid requests are rejected."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import httpx2
import pytest

from rmctl.api.http.services import Caller
from rmctl.resources.kinds.volume import Copy, VolumeStatus
from rmctl.resources.names import Ref
from rmctl.store import resources
from tests.support.http_serving import API, ApiServer, serving

CALLERS = {
    "viewer": Caller("vera", "viewer"),
    "operator": Caller("otto", "operator"),
    "limited": Caller("lena", "admin", frozenset({"default"})),
    "admin": Caller("ada"),
}
ADOPT = {"action": "adopt", "dryRun": True}


@pytest.fixture(scope="module")
def server() -> Iterator[ApiServer]:
    with serving(tokens=CALLERS) as server:
        for state in ("retired", "unclaimed"):
            status = VolumeStatus(copies=(Copy(id="1", node="a", name=state, state=state, since=0),))
            server.store.write(
                lambda tx, s=state, status=status: resources.create(tx, Ref("volume", s, "default"), {}, status=status)
            )
        saved = {"backup": {"to": "/backups", "secret": "nope"}}
        server.store.write(lambda tx: resources.create(tx, Ref("volume", "saved", "default"), saved))
        yield server


@pytest.mark.parametrize(
    ("caller", "path", "body", "code", "text"),
    [
        ("viewer", "retired/operation", ADOPT, 403, "requires the operator role"),
        ("operator", "retired/operation", ADOPT, 202, '"copyId":"1"'),
        ("operator", "unclaimed/operation", ADOPT, 403, "admin without project limits"),
        ("limited", "unclaimed/operation", {"action": "adopt"}, 403, "admin without project limits"),
        ("admin", "unclaimed/operation", ADOPT, 202, '"copyId":"1"'),
        ("operator", "retired/stream", {"action": "export"}, 403, "requires the admin role"),
        ("admin", "retired/stream", {"action": "export"}, 409, "has no data yet"),
        ("operator", "retired/stream", {"action": "history"}, 409, "set spec.backup"),
        ("operator", "saved/stream", {"action": "history"}, 409, "rmctl secret set nope password"),
        ("operator", "retired/stream", {"action": "import"}, 409, "no import is waiting"),
        ("admin", "retired/stream", {"action": "send"}, 422, "action"),
        ("admin", "retired/operation", {"action": "restore", "snapshot": "--help"}, 422, "snapshot"),
        ("admin", "retired/operation", {"action": "adopt", "engineVolume": "old"}, 422, "engineVolume"),
        ("admin", "retired/operation", {"action": "delete", "uid": "other"}, 409, "its UID is not"),
        ("admin", "retired/operation", {"action": "move", "hurry": True}, 422, '"field":"hurry"'),
        ("admin", "retired/operation", {"action": "move", "force": True}, 422, "and a reason"),
        ("admin", "retired/operation", {"action": "reset", "force": True, "reason": "r"}, 422, "the action move"),
        ("admin", "Bad/operation", {"action": "import"}, 400, "Bad"),
        ("admin", "missing/operation", {"action": "backup"}, 404, "not found"),
    ],
)
def test_a_request_is_checked_before_anything_is_stored(
    server: ApiServer, caller: str, path: str, body: dict[str, Any], code: int, text: str
) -> None:
    before = server.get("volumes")["items"]
    url = f"http://127.0.0.1:{server.port}{API}/volumes/{path}"
    response = httpx2.post(url, json=body, headers={"Authorization": f"Bearer {caller}"}, trust_env=False)
    assert (response.status_code, text in response.text) == (code, True), response.text
    assert server.get("volumes")["items"] == before
