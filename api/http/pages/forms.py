"""CSRF protection for actions: each form has a single-use token bound to a session, action and resource version."""

from __future__ import annotations

import base64
import hashlib
import hmac
from collections.abc import Callable
from functools import partial
from typing import NamedTuple
from urllib.parse import parse_qsl

from starlette.requests import Request

from rmctl.api.http import messages
from rmctl.api.http.pages import session
from rmctl.api.http.problems import Problem, bad_request
from rmctl.api.http.threads import Threads
from rmctl.resources.records.messages import shortened
from rmctl.store.auth import page_forms

TOKEN_TTL_SECONDS = 600
MAX_FIELDS = 10
MAX_DIGITS = 12
NONCE_LENGTH = 16
CHANGED = "the resource has changed since this form was loaded"
FORM = "application/x-www-form-urlencoded"


class TokenBinding(NamedTuple):
    """The session, action and `Target.version` that a token is bound to."""

    reader: str
    path: str
    version: str


class FormSigner:
    """Signs forms and result messages with a key from the store, so that they are valid on every server."""

    def __init__(self, threads: Threads, new_secret: Callable[[], str]) -> None:
        self._threads = threads
        self._new_secret = new_secret
        self._key = ""

    async def issue(self, purpose: TokenBinding, now: float) -> str:
        label = f"{int(now) + TOKEN_TTL_SECONDS}.{self._new_secret()[:NONCE_LENGTH]}"
        return f"{label}.{await self._sign('form', *purpose, label)}"

    async def consume(self, token: str, purpose: TokenBinding, now: float) -> str | None:
        """Consume a single-use token. Return the reason it is rejected, or None if it is valid."""
        label, _, digest = token.rpartition(".")
        expires = label.partition(".")[0]
        if not expires.isascii() or not expires.isdigit() or len(expires) > MAX_DIGITS:
            return "the action must be confirmed on this page first"
        if not await self._verify(digest, "form", *purpose, label):
            return f"{CHANGED}, or the form belongs to another session"
        if int(expires) <= now:
            return "this form expired after 10 minutes"
        is_first = await self._threads.write(lambda tx: page_forms.spend(tx, token, float(expires)))
        return None if is_first else "this form has already been submitted"

    async def seal_message(self, reader: str, text: str) -> str:
        """Sign a message for the session's next page, so that it cannot be forged when passed as a query parameter."""
        encoded = base64.urlsafe_b64encode(shortened(text).encode()).decode().rstrip("=")
        return f"{encoded}.{await self._sign('message', reader, encoded)}"

    async def open_message(self, reader: str, sealed: str) -> str:
        """Return a signed message's text, or an empty string if it is missing or belongs to another session."""
        encoded, _, digest = sealed.rpartition(".")
        if not encoded or not await self._verify(digest, "message", reader, encoded):
            return ""
        return base64.urlsafe_b64decode(encoded + "=" * (-len(encoded) % 4)).decode()

    async def _verify(self, digest: str, *parts: str) -> bool:
        return hmac.compare_digest(digest.encode(), (await self._sign(*parts)).encode())

    async def _load_key(self) -> str:
        stored: str | None = await self._threads.read(page_forms.find_key)
        if stored is not None:
            return stored
        return await self._threads.write(partial(page_forms.ensure_key, candidate=self._new_secret()))

    async def _sign(self, *parts: str) -> str:
        if not self._key:
            self._key = await self._load_key()
        return hmac.new(self._key.encode(), "\0".join(parts).encode(), hashlib.sha256).hexdigest()


def viewer_id(request: Request) -> str:
    """Identify the viewer by browser session, falling back to the caller's name."""
    cookie = session.session_cookie(request.scope)
    return hashlib.sha256(cookie.encode()).hexdigest() if cookie else f"caller {messages.caller(request).name}"


async def read(request: Request) -> dict[str, str]:
    """Return a form's non-empty fields. Raises a problem if the request is not a valid form."""
    if messages.media_type(request) != FORM:
        raise Problem(415, "UnsupportedMediaType", f"expected a form with content type {FORM}")
    text = (await messages.body(request)).decode("utf-8", "replace")
    try:
        return {name: value.strip() for name, value in parse_qsl(text, max_num_fields=MAX_FIELDS) if value.strip()}
    except ValueError:
        raise bad_request(f"a form can have at most {MAX_FIELDS} fields") from None
