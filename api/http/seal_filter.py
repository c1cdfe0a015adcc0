"""Replaces seals with `***` in every response, so that no route, watch or page has to."""

from __future__ import annotations

import gzip

from starlette.datastructures import MutableHeaders
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from rmctl.controllers.definitions.ipc.sealer import Sealer
from rmctl.resources.seals import MARK

BACKUP_MEDIA = "application/vnd.sqlite3"
"""The only response that keeps its seals, because a restored server needs them."""
MARK_BYTES = MARK.encode()


class SealFilterMiddleware:
    """A streaming route must not split a JSON string between two chunks."""

    def __init__(self, app: ASGIApp, sealer: Sealer) -> None:
        self._app = app
        self._sealer = sealer

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        held: Message | None = None  # a start whose Content-Length may still change
        is_backup = False

        async def send_filtered(message: Message) -> None:
            nonlocal held, is_backup
            if message["type"] == "http.response.start":
                message = {**message, "headers": [(name, self._hide(value)) for name, value in message["headers"]]}
                headers = dict(message["headers"])
                is_backup = headers.get(b"content-type") == BACKUP_MEDIA.encode()
                if b"content-length" in headers and not is_backup:
                    held = message
                    return
            elif held is not None:
                start, held = held, None
                message = {**message, "body": self._hide_whole(MutableHeaders(scope=start), message.get("body", b""))}
                await send(start)
            elif message.get("body") and not is_backup:
                message = {**message, "body": self._hide(message["body"])}
            await send(message)

        await self._app(scope, receive, send_filtered)

    def _hide_whole(self, headers: MutableHeaders, body: bytes) -> bytes:
        plain = gzip.decompress(body) if "content-encoding" in headers else body
        if MARK_BYTES not in plain:
            return body
        hidden = self._hide(plain)
        if "content-encoding" in headers:
            hidden = gzip.compress(hidden, 5, mtime=0)
        headers["content-length"] = str(len(hidden))
        return hidden

    def _hide(self, data: bytes) -> bytes:
        return self._sealer.hide(data.decode("latin-1")).encode("latin-1") if MARK_BYTES in data else data
