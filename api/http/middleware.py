"""The middleware of the HTTP application: authentication, paths, the version header and request counts."""

from __future__ import annotations

import asyncio
import base64
import binascii
import hashlib
import hmac
import re
from collections.abc import Awaitable, Callable

import structlog
from starlette.datastructures import Headers
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from rmctl.api.http import messages, roles
from rmctl.api.http.audit import RefusedRequests
from rmctl.api.http.envelope import printable
from rmctl.api.http.metrics import Metrics
from rmctl.api.http.pages import session
from rmctl.api.http.pages.display_names import canonical_page_path
from rmctl.api.http.pages.render import HOME
from rmctl.api.http.pages.routes import refused
from rmctl.api.http.problems import Problem
from rmctl.api.http.services import Caller, Services
from rmctl.api.http.threads import Threads
from rmctl.resources import registry
from rmctl.resources.names import BUILT_IN_PREFIX, STORED_NAMES_HEADER
from rmctl.store.auth import api_tokens, credentials
from rmctl.store.auth.api_tokens import Purpose
from rmctl.store.db.transaction import Tx
from rmctl.store.queue import hashed

PROXY = b"rmctl-door"
OWNER = Caller("owner")
"""The caller on a unix socket that does not say which user it is."""
STRICT_CLIENT = (b"user-agent", b"rmctl/0.1.0")
"""This client refuses a server with another minor version, although the API still serves it."""
PLURAL_IN_PATH = re.compile(r"^(/apis/rmctl/v1/(?:namespaces/[^/]+/)?)([a-z-]+)(?=/|$)")
KIND_IN_QUERY = re.compile(r"((?:^|&)for=)([a-z-]+)(?=/|%2[Ff])")
log = structlog.get_logger("rmctl.http")


class AuthMiddleware:
    """Identifies the caller of every request before it reaches a route.

    The file mode of the unix socket decides who may connect to it. On other listeners a caller needs a bearer token, a
    client certificate, or the session cookie of the web pages. Routes find the caller in `request.state.caller`.
    Without one the response is a 401, except on public paths.

    An unexpected error becomes a 500 here, where responses are counted: Starlette would answer it outside.
    """

    def __init__(
        self, app: ASGIApp, services: Services, threads: Threads, metrics: Metrics, refused_requests: RefusedRequests
    ) -> None:
        self._app = app
        self._services = services
        self._threads = threads
        self._metrics = metrics
        self._refused_requests = refused_requests

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        scope = {**scope, "path": canonical_page_path(raw_path(scope)), "state": dict(scope.get("state") or {})}
        version = version_header(scope, self._services.server.version)
        stream = RevocableStream(scope, receive, send, self._find_caller, self._services.recheck_seconds)

        async def send_with_version(message: Message) -> None:
            if message["type"] == "http.response.start":
                self._metrics.count(scope["method"], message["status"])
                headers = [*message["headers"], (b"rmctl-version", version)]
                if (caller := scope["state"].get("caller")) is not None and caller.is_limited:
                    headers.append((b"rmctl-limited", b"true"))
                message = {**message, "headers": headers}
            await stream.send(message)

        try:
            response = await self._authenticate(scope)
        except Exception as error:  # noqa: BLE001 (if the store fails, the request still gets a response)
            response = messages.error_response(messages.problem_of(error))
        try:
            await (response or self._app)(scope, stream.receive, send_with_version)
        except ClientDisconnect:
            return
        except Exception as error:
            log.exception("request failed", method=scope["method"], path=printable(scope["path"]))
            if stream.started:
                raise  # closes the connection, so that the client notices the missing end
            await messages.error_response(messages.problem_of(error))(scope, receive, send_with_version)

    async def _authenticate(self, scope: Scope) -> Response | None:
        """Set the caller of the request. Returns a response for a request that must not reach its route."""
        redirect = session.redirect_to_pages(scope)
        if redirect is not None:
            return redirect
        page = session.is_page(scope["path"])
        if page and not is_unix_socket(scope):
            problem = session.refusal_reason(scope, self._services.hosts)
            if problem:
                return self._refuse(scope, Problem(403, "Forbidden", problem))
            token = session.page_token(scope)
            if token:
                return await self._log_in(scope, token)
        caller = await self._find_caller(scope)
        if caller is None and not is_public(scope["path"]):
            self._refused_requests.record_unknown(scope["method"], scope["path"])
            hint = "rmctl open" if page else ""
            return self._refuse(scope, Problem(401, "Unauthorized", "a valid token is required", hint=hint))
        scope["state"]["caller"] = caller
        return None

    async def _log_in(self, scope: Scope, token: str) -> Response:
        secret = self._services.token()
        caller = await self._threads.write(lambda tx: session.start_session(tx, token, secret))
        if caller is not None:
            return session.redirect_with_session(scope, secret)
        if await self._threads.read(lambda tx: session.find_caller(tx, session.session_cookie(scope))) is not None:
            return session.without_token(scope)
        self._refused_requests.record_unknown(scope["method"], scope["path"])
        if await self._threads.read(lambda tx: credentials.has_lost_parent(tx, token)):
            message = "this login link is no longer valid: the token or certificate that created it was replaced"
        else:
            message = "this login link has expired, has been used, or was revoked"
        return self._refuse(scope, Problem(401, "Unauthorized", message, hint="rmctl open"))

    def _refuse(self, scope: Scope, problem: Problem) -> Response:
        if not session.is_page(scope["path"]):
            return messages.error_response(problem)
        return refused(Request(scope), problem, self._services.server)

    async def _find_caller(self, scope: Scope) -> Caller | None:
        """As `_identify`; pages also know the session of a browser."""
        caller = await self._identify(scope)
        if caller is None and session.is_page(scope["path"]):
            return await self._threads.read(lambda tx: session.find_caller(tx, session.session_cookie(scope)))
        return caller

    async def _identify(self, scope: Scope) -> Caller | None:
        """The caller by socket, token or certificate; None if there is none, or it is not valid."""
        if is_unix_socket(scope):
            peer = scope["state"].get("peer")
            return OWNER if peer is None else Caller(peer.name)
        sent = request_token(scope)
        found = None
        for token, caller in self._services.tokens.items():  # compares with all, so that the timing reveals nothing
            if hmac.compare_digest(token.encode(), sent):
                found = caller
        if found is not None:
            return found
        if sent:
            return await self._find_grant(sent.decode("latin-1"), "user", "node")
        certificate = scope["state"].get("certificate")
        return await self._find_grant(certificate_key(certificate), "certificate") if certificate else None

    async def _find_grant(self, secret: str, *purposes: Purpose) -> Caller | None:
        """Read from the store for each request, so that a revoked token stops working at once."""

        if not secret:
            return None

        def read(tx: Tx) -> Caller | None:
            grant = api_tokens.find(tx, secret, *purposes)
            return None if grant is None else Caller(grant.name, grant.role, grant.projects, hashed(secret))

        return await self._threads.read(read)


class RevocableStream:
    """Ends a streamed response when the token of its caller expires or is revoked.

    `identify` is called every `interval` seconds, whether or not there is something to send. With an interval of 0 it
    is called before each part.
    """

    def __init__(
        self,
        scope: Scope,
        receive: Receive,
        send: Send,
        identify: Callable[[Scope], Awaitable[Caller | None]],
        interval: float,
    ) -> None:
        self.started = False
        self._scope = scope
        self._receive = receive
        self._send = send
        self._identify = identify
        self._interval = interval
        self._checked = asyncio.get_running_loop().time()
        self._ended = False

    async def receive(self) -> Message:
        """The next message of the client. A disconnect, which ends an idle stream, once the caller is revoked."""
        if is_unix_socket(self._scope) or not self._interval:
            return await self._receive()
        message = asyncio.ensure_future(self._receive())
        try:
            while True:
                due = self._checked + self._interval - asyncio.get_running_loop().time()
                await asyncio.wait({message}, timeout=max(0.0, due))
                if message.done():
                    return message.result()
                if not await self._is_authorized() and self.started:
                    await self._end()
                    return {"type": "http.disconnect"}
        finally:
            message.cancel()

    async def send(self, message: Message) -> None:
        if self._ended:
            return
        self.started = True
        if message.get("more_body") and not is_unix_socket(self._scope) and not await self._is_authorized():
            await self._end()
        else:
            await self._send(message)

    async def _end(self) -> None:
        self._ended = True
        await self._send({"type": "http.response.body", "body": b"", "more_body": False})

    async def _is_authorized(self) -> bool:
        now = asyncio.get_running_loop().time()
        if now - self._checked < self._interval:
            return True
        self._checked = now
        return await self._identify(self._scope) is not None


def is_public(path: str) -> bool:
    return path in roles.OPEN or path.startswith((f"{HOME}/static/", "/webhooks/"))


def is_unix_socket(scope: Scope) -> bool:
    """Whether the request came over the unix socket, and not through a proxy, whose callers need a token."""
    server = scope.get("server")
    if (PROXY, b"listener") in scope["headers"]:
        return False
    return server is None or server[1] is None  # a unix socket has no port


def raw_path(scope: Scope) -> str:
    """The path as it was sent. It is not decoded, so that an encoded slash or dot never separates segments."""
    raw: bytes | None = scope.get("raw_path")
    return (raw.partition(b"?")[0].decode("latin-1")) if raw else str(scope["path"])


def request_token(scope: Scope) -> bytes:
    """A bearer token, or the password of basic credentials: without TLS, client-go sends only those."""
    headers: list[tuple[bytes, bytes]] = scope["headers"]
    value = next((value for name, value in headers if name == b"authorization"), b"")
    scheme, _, rest = value.partition(b" ")
    match scheme.lower():
        case b"bearer":
            return rest.strip()
        case b"basic":
            try:
                return base64.b64decode(rest.strip(), validate=True).partition(b":")[2]
            except binascii.Error:
                return b""
        case _:
            return b""


def certificate_key(der: bytes) -> str:
    """The secret under which a client certificate is stored."""
    return f"certificate:{hashlib.sha256(der).hexdigest()}"


def version_header(scope: Scope, version: str) -> bytes:
    """The real version, except for the clients that would refuse it. `/version` reports the real one to all."""
    return b"0.1.0" if STRICT_CLIENT in map(tuple, scope["headers"]) else version.encode()


class ShadowedKindsMiddleware:
    """Routes a kind's name to the custom kind that shadows it, or to the built-in kind.

    It replaces the kind in the path, and in the `for` parameter of records, with its stored name.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http" and _needs_resolving(scope):
            path = PLURAL_IN_PATH.sub(_resolved, raw_path(scope))
            query = KIND_IN_QUERY.sub(_resolved, scope["query_string"].decode("latin-1"))
            scope = {**scope, "path": path, "raw_path": path.encode("latin-1"), "query_string": query.encode("latin-1")}
        await self._app(scope, receive, send)


def _needs_resolving(scope: Scope) -> bool:
    return bool(registry.SHADOWED or BUILT_IN_PREFIX in scope["path"]) and STORED_NAMES_HEADER not in Headers(
        scope=scope
    )


def _resolved(match: re.Match[str]) -> str:
    return match[1] + registry.resolve(match[2])
