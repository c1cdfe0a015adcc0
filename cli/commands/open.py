"""`rmctl open`: opens the server's web UI, directly or through a proxy on loopback."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Annotated
from urllib.parse import quote, urlencode

import typer

from rmctl.cli.client import paths
from rmctl.cli.client.name_lookup import find_target
from rmctl.cli.client.session import Session
from rmctl.cli.client.transport.http import UnixConnection
from rmctl.cli.client.transport.tls import trusting
from rmctl.cli.errors import BadEnvironment, UsageError
from rmctl.cli.output.terminal import out, print_info, safe

PAGES = "/ui"
REQUEST_HEADERS = (
    "Accept",
    "Accept-Encoding",
    "Cookie",
    "Origin",
    "Host",
    "If-None-Match",
    "Content-Type",
    "Sec-Fetch-Site",
)
RESPONSE_HEADERS = ("Content-Type", "Content-Encoding", "Content-Disposition", "ETag", "Vary", "Location", "Set-Cookie",
               "Cache-Control", "Referrer-Policy", "X-Content-Type-Options", "Content-Security-Policy",
               "Cross-Origin-Opener-Policy", "Cross-Origin-Resource-Policy")  # fmt: skip
RESPONSE_TIMEOUT_SECONDS = 60.0
MAX_FORM_BYTES = 64 * 1024
CHUNK_BYTES = 64 * 1024


def open_pages(
    context: typer.Context,
    what: Annotated[
        str, typer.Argument(metavar="[KIND/NAME]", help="resource or bundle to open [default: the overview]")
    ] = "",
    print_only: Annotated[bool, typer.Option("--print", help="print the URL without starting a browser")] = False,
    act: Annotated[bool, typer.Option("--act", help="also allow actions for one hour")] = False,
    port: Annotated[
        int, typer.Option(metavar="PORT", show_default=False, help="proxy port on 127.0.0.1 [default: any]")
    ] = 0,
) -> int:
    """Open the web UI in a browser, using a single-use URL.

    A proxy on 127.0.0.1 runs until Ctrl-C if the server is reached through a Unix socket, or if a browser that is
    started from a terminal would not trust the fleet's CA.
    """
    session: Session = context.obj
    session.output()
    if not 0 <= port <= 65535:
        raise UsageError(f"--port {port}: must be between 0 and 65535")
    page = _page(session, what)
    token = str(session.client.send("POST", paths.PAGES, {"act": True} if act else {})["token"])
    address = session.address
    query = urlencode({**({"project": session.project} if session.explicit_project else {}), "token": token})
    authority = session.client.credentials.authority
    starts_browser = not print_only and has_browser()
    if address.scheme == "unix":
        proxy = _proxy(partial(UnixConnection, address.host), port)
    elif address.scheme == "https" and authority and starts_browser and sys.stdout.isatty():
        # It presents no client certificate, which every local user could then borrow.
        tls = trusting(authority, address)
        host = address.host.strip("[]")
        proxy = _proxy(
            partial(HTTPSConnection, host, address.port, timeout=RESPONSE_TIMEOUT_SECONDS, context=tls), port
        )
    else:
        _show(f"{address}{page}?{query}", starts_browser)
        return 0
    _show(f"http://127.0.0.1:{proxy.server_address[1]}{page}?{query}", starts_browser)
    print_info("Proxying to the server until you press Ctrl-C. Use another terminal for other commands.")
    with proxy:
        proxy.serve_forever()
    return 0


def _page(session: Session, reference: str) -> str:
    if not reference:
        return PAGES
    target = find_target(session, [reference])
    return f"{PAGES}/{target.kind.name}/{quote(target.name)}"


def has_browser() -> bool:
    return any(map(os.environ.get, ("DISPLAY", "WAYLAND_DISPLAY", "BROWSER"))) or sys.platform == "darwin"


def _show(url: str, starts_browser: bool) -> None:
    out(safe(url))
    if not starts_browser:
        return
    import webbrowser

    threading.Thread(target=webbrowser.open, args=(url,), daemon=True).start()


def _proxy(new_connection: Callable[[], HTTPConnection], port: int) -> ThreadingHTTPServer:
    """Return a proxy that is bound to its port but not yet serving. Raises BadEnvironment."""

    class Handler(BaseHTTPRequestHandler):
        """Forwards only web UI requests. The server authenticates them as it does on any TCP listener."""

        protocol_version = "HTTP/1.0"

        def do_GET(self) -> None:
            self._forward(None)

        def do_POST(self) -> None:
            length = self.headers.get("Content-Length", "")
            if not length.isdigit() or int(length) > MAX_FORM_BYTES:
                self.send_error(413)
                return
            self._forward(self.rfile.read(int(length)))

        def _forward(self, body: bytes | None) -> None:
            if self.path != PAGES and not self.path.startswith((f"{PAGES}?", f"{PAGES}/")):
                self.send_error(404)
                return
            connection = new_connection()
            try:
                connection.connect()
                assert connection.sock is not None
                connection.sock.settimeout(RESPONSE_TIMEOUT_SECONDS)
                headers = {name: self.headers[name] for name in REQUEST_HEADERS if name in self.headers}
                if isinstance(connection, HTTPSConnection) and "Origin" in headers:
                    headers["Origin"] = headers["Origin"].replace("http://", "https://", 1)
                connection.request(str(self.command), self.path, body, {**headers, "Rmctl-Door": "listener"})
                response = connection.getresponse()
                connection.sock.settimeout(None)  # a followed log may be silent for hours
            except (OSError, HTTPException):
                connection.close()
                self.send_error(502, "the server is not responding")
                return
            with closing(connection):
                self._relay(response)

        def _relay(self, response: HTTPResponse) -> None:
            """Relay the response, flushing each chunk as it arrives."""
            self.send_response(response.status)
            for name in RESPONSE_HEADERS:
                for value in response.headers.get_all(name) or ():
                    self.send_header(name, value.replace("; Secure", "") if name == "Set-Cookie" else value)
            self.end_headers()
            with suppress(OSError, HTTPException):  # either side disconnected
                while chunk := response.read1(CHUNK_BYTES):
                    self.wfile.write(chunk)
                    self.wfile.flush()

        def log_message(self, format: str, *values: object) -> None:  # noqa: A002, ARG002 - inherited signature
            return

    try:
        proxy = ThreadingHTTPServer(("127.0.0.1", port), Handler)
    except OSError as error:
        raise BadEnvironment(f"127.0.0.1:{port}: {(error.strerror or str(error)).lower()}") from None
    proxy.daemon_threads = True
    return proxy
