"""Calls the server's token exchange, for `rmctl login` and for a CI job that has `RMCTL_ID_TOKEN`."""

from __future__ import annotations

import json
import os
import time
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPException
from pathlib import Path
from urllib.parse import urlencode

from rmctl.api.pinned_authority import pin_of
from rmctl.api.sign_in_protocol import OUTDATED_SETTINGS, audience_of, is_secure, open_directly
from rmctl.cli.client import paths
from rmctl.cli.client.transport.contexts import ID_TOKEN_ENV_VAR
from rmctl.cli.client.transport.http import RESPONSE_TIMEOUT_SECONDS, ApiClient, Document
from rmctl.cli.errors import ApiStatusError, BadEnvironment

RETRY_SECONDS = 1.0
MAX_ATTEMPTS = 60
MAX_GITHUB_ATTEMPTS = 4
REUSE_SECONDS = 60.0
"""The Python client has a session per call, and a loop must not log in for each."""
_recent: dict[object, tuple[float, str]] = {}


def call_exchange(client: ApiClient, body: Document | None = None) -> Document:
    """Send GET, or POST with a body. Retry the refusals that come before a code is redeemed, on the next server."""
    for _ in range(MAX_ATTEMPTS - 1):
        try:
            return client.send("POST" if body else "GET", paths.EXCHANGE, body)
        except ApiStatusError as error:
            if error.reason not in ("TooManyRequests", OUTDATED_SETTINGS):
                raise
        client.close()
        client.addresses.append(client.addresses.pop(0))
        time.sleep(RETRY_SECONDS)
    return client.send("POST" if body else "GET", paths.EXCHANGE, body)


def exchange_id_token(client: ApiClient, id_token: str) -> str:
    """Return a token for this command. It stays in memory, so that nothing is left on a shared runner."""
    key = (frozenset(client.addresses), client.credentials.authority, id_token)
    if key not in _recent or not 0 <= time.time() - _recent[key][0] < REUSE_SECONDS:
        if id_token == "github":  # noqa: S105
            id_token = _fetch_from_github(_audience(client.credentials.authority))
        with closing(client):
            _recent[key] = time.time(), str(call_exchange(client, {"idToken": id_token})["token"])
    return _recent[key][1]


def _audience(authority: str | None) -> str:
    """The server has no say, or it could ask for a token that another service accepts."""
    try:
        return audience_of(pin_of(Path(authority or "").read_bytes()))
    except (OSError, ValueError):
        raise BadEnvironment(f"{ID_TOKEN_ENV_VAR}=github requires the CA's certificate in RMCTL_AUTHORITY") from None


def _fetch_from_github(audience: str) -> str:
    url, bearer = (os.environ.get(f"ACTIONS_ID_TOKEN_REQUEST_{name}", "") for name in ("URL", "TOKEN"))
    if not bearer or not is_secure(url, allow_loopback=True):
        raise BadEnvironment("GitHub offers this job no ID token", hint="add `id-token: write` to its permissions")
    url += ("&" if "?" in url else "?") + urlencode({"audience": audience})
    headers = {"Authorization": f"Bearer {bearer}"}
    for attempt in range(MAX_GITHUB_ATTEMPTS):
        time.sleep(attempt * RETRY_SECONDS)
        try:
            with closing(open_directly(url, None, headers, RESPONSE_TIMEOUT_SECONDS)) as reply:
                if reply.status == HTTPStatus.OK:
                    return str(json.load(reply)["value"])
            why = f"HTTP {reply.status}"
            if reply.status < HTTPStatus.INTERNAL_SERVER_ERROR and reply.status != HTTPStatus.TOO_MANY_REQUESTS:
                break
        except OSError as error:
            why = str(getattr(error, "reason", error))
        except (HTTPException, ValueError, KeyError, TypeError):
            why = "the response is malformed"
    raise BadEnvironment(f"cannot get an ID token from GitHub: {why}")
