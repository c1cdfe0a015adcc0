"""Gets an authorization code from the user's browser, through a listener on loopback or a pasted address."""

from __future__ import annotations

import os
import secrets
import select
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler
from queue import Empty, SimpleQueue
from socketserver import ThreadingTCPServer
from urllib.parse import parse_qsl, urlencode, urlsplit

from rmctl.api.sign_in_protocol import challenge_of, is_secure
from rmctl.cli.errors import ApiStatusError, CliError, UsageError, WaitTimedOut
from rmctl.cli.output.terminal import print_info, safe

TIMEOUT_SECONDS = 600.0
POLL_SECONDS = 0.1
Query = dict[str, str]


def authorize(url: str, *, starts_browser: bool) -> dict[str, str]:
    """Return the code and its PKCE verifier, which the server redeems."""
    if not is_secure(url, allow_loopback=True):
        raise CliError("the server's authorization URL is not an HTTPS address")
    verifier, state = secrets.token_urlsafe(32), secrets.token_urlsafe(32)
    redirect = _query_of(url)["redirect_uri"]
    url += "&" + urlencode({"state": state, "nonce": challenge_of(verifier), "code_challenge": challenge_of(verifier)})
    port = urlsplit(redirect).port or 0
    with _listening(port, state) as callbacks:
        if callbacks is None:
            print_info(f"Port {port} is in use, so the browser cannot return to this login by itself.")
        print_info("Sign in at:")
        print_info(f"  {safe(url)}")
        when = "Whatever page the browser ends at"
        if callbacks is not None:
            when = "If the browser ends at a page that does not load"
        print_info(f"{when}, paste its address ({safe(redirect)}?…) here.")
        if starts_browser:
            import webbrowser

            threading.Thread(target=webbrowser.open, args=(url,), daemon=True).start()
        query = _await_response(callbacks, state)
    if "code" not in query:
        raise ApiStatusError(403, "Forbidden", f"the identity provider refused: {query.get('error', 'no code')[:80]}")
    return {"code": query["code"], "verifier": verifier}


@contextmanager
def _listening(port: int, state: str) -> Iterator[SimpleQueue[Query] | None]:
    """Yield None if the port is taken. Whoever has it cannot use the code, for lack of the verifier."""
    callbacks: SimpleQueue[Query] = SimpleQueue()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            query = _query_of(self.path)
            is_ours = query.get("state") == state
            self.send_response(200 if is_ours else 400)
            self.send_header("Content-Type", "text/plain")
            self.end_headers()
            self.wfile.write(b"Return to the terminal.\n" if is_ours else b"rmctl is waiting for another login.\n")
            if is_ours:
                callbacks.put(query)

        def log_message(self, *_: object) -> None:
            """The request line contains the code."""

    class Listener(ThreadingTCPServer):
        allow_reuse_address = daemon_threads = True  # a browser opens connections that it never uses

    try:
        listener = Listener(("127.0.0.1", port), Handler)
    except OSError:
        yield None
        return
    with listener:
        threading.Thread(target=listener.serve_forever, args=(POLL_SECONDS,), daemon=True).start()
        try:
            yield callbacks
        finally:
            listener.shutdown()


def _await_response(callbacks: SimpleQueue[Query] | None, state: str) -> Query:
    deadline, inputs = time.monotonic() + TIMEOUT_SECONDS, [sys.stdin.fileno()] if sys.stdin else []
    pending, has_pasted = b"", False
    while time.monotonic() < deadline:
        if select.select(inputs, [], [], POLL_SECONDS)[0]:
            part = os.read(inputs[0], 65536)
            *lines, pending = (pending + (part or b"\n")).split(b"\n")
            for line in filter(bytes.strip, lines):
                query = _query_of(line.decode(errors="replace").strip())
                if query.get("state") == state:
                    return query
                has_pasted = True
                print_info("That is not the address at which this login ended. Paste all of it, or press Ctrl-C.")
            if not part:
                if has_pasted:
                    raise UsageError("the input is not the address at which this login ended", hint="log in again")
                inputs = []
        if callbacks is not None:
            with suppress(Empty):
                return callbacks.get_nowait()
        elif not inputs:
            raise UsageError("the port for the browser's response is in use, and no address was pasted")
    raise WaitTimedOut(f"nobody signed in within {TIMEOUT_SECONDS / 60:g} minutes")


def _query_of(url: str) -> Query:
    return dict(parse_qsl(url.partition("#")[0].partition("?")[2]))
