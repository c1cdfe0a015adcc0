"""An ACME server for one host that behaves like Let's Encrypt where pebble is more forgiving."""

from __future__ import annotations

import json
import threading
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer
from itertools import count
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from josepy import jwa, jwk

Reply = tuple[int, Any]


def problem(code: str, detail: str | None = None) -> dict[str, str]:
    return {"type": f"urn:ietf:params:acme:error:{code}", **({} if detail is None else {"detail": detail})}


class AcmeServer(HTTPServer):
    """A challenge stays `pending` until its validation ends, and a new order reuses one that is still pending."""

    def __init__(self, host: str, now: Callable[[], float]) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url, self._host, self._now = f"http://127.0.0.1:{self.server_port}", host, now
        self.validation_seconds = 10.0
        self.failure: dict[str, str] | None = None
        """The problem that validations end with."""
        self.conflicts = False
        """Whether an answer during a validation gets a 409."""
        self.replies: dict[str, list[Reply | None]] = {}
        """Responses that replace the next ones of an endpoint, which then does nothing. None drops the connection."""
        self.posts: list[int] = []
        """The number of answers that each order's challenge has received."""
        self.validation_began: float | None = None
        self.accounts: list[Any] = []
        """The public key of each account, whose URL ends with its index."""
        self.signer: Any = None
        """The current request's `jwk`, or the key that its `kid` refers to."""
        self.nonces: set[str] = set()
        self.serials = count(1)
        self._chain = ""

    def respond(self, endpoint: str, payload: Any) -> Reply | None:
        if endpoint == "challenge" and payload is not None:
            self.posts[-1] += 1
        if self.replies.get(endpoint):
            return self.replies[endpoint].pop(0)
        return getattr(self, f"_on_{endpoint}")(payload)

    def _on_directory(self, _payload: None) -> Reply:
        endpoints = {"newNonce": "nonce", "newAccount": "account", "newOrder": "new_order"}
        return 200, {name: f"{self.url}/{endpoint}" for name, endpoint in endpoints.items()}

    def _on_nonce(self, _payload: None) -> Reply:
        return 200, ""

    def _on_account(self, payload: Any) -> Reply:
        if self.signer in self.accounts:
            return 200, {"status": "valid"}
        if payload.get("onlyReturnExisting"):
            return 400, problem("accountDoesNotExist", "no account has this key")
        self.accounts.append(self.signer)
        return 201, {"status": "valid"}

    def authenticate(self, signed: dict[str, str]) -> Reply | None:
        header = json.loads(_decode(signed["protected"]))
        self.nonces.remove(header["nonce"])
        if "kid" in header and (index := int(header["kid"].rpartition("/")[2])) >= len(self.accounts):
            return 400, problem("accountDoesNotExist", f"Account {header['kid']} not found")
        self.signer = self.accounts[index] if "kid" in header else header["jwk"]
        message, key = f"{signed['protected']}.{signed['payload']}".encode(), jwk.JWK.from_json(self.signer).key
        if not jwa.ES256.verify(key, message, _decode(signed["signature"])):
            return 400, problem("malformed", "JWS verification error")
        return None

    def _on_new_order(self, _payload: Any) -> Reply:
        if not self.posts or self._status() != "pending":
            self.posts.append(0)
            self.validation_began, self._chain = None, ""
        return 201, self._on_order(None)[1]

    def _on_order(self, _payload: None) -> Reply:
        status = "ready" if self._status() == "valid" and not self._chain else self._status()
        return 200, {
            "status": status,
            "identifiers": [{"type": "dns", "value": self._host}],
            "authorizations": [self.link("authorization")],
            "finalize": self.link("finalize"),
            **({"certificate": self.link("certificate")} if self._chain else {}),
        }

    def _on_authorization(self, _payload: None) -> Reply:
        identifier = {"type": "dns", "value": self._host}
        return 200, {"status": self._status(), "identifier": identifier, "challenges": [self._challenge()]}

    def _on_challenge(self, payload: Any) -> Reply:
        if payload is not None and self.validation_began is None:
            self.validation_began = self._now()
        elif payload is not None and self.conflicts and self._status() == "pending":
            return 409, problem("malformed", "the authorization is already being validated")
        return 200, self._challenge()

    def _on_finalize(self, payload: Any) -> Reply:
        if self._on_order(None)[1]["status"] != "ready":
            return 403, problem("orderNotReady", "the order is not ready")
        key, now = (
            x509.load_der_x509_csr(_decode(payload["csr"])).public_key(),
            datetime.fromtimestamp(self._now(), UTC),
        )
        name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "Test CA")])
        builder = x509.CertificateBuilder(name, x509.Name([]), key, next(self.serials), now, now + timedelta(days=90))
        builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(self._host)]), critical=True)
        certificate = builder.sign(ec.generate_private_key(ec.SECP256R1()), hashes.SHA256())
        self._chain = certificate.public_bytes(serialization.Encoding.PEM).decode()
        return self._on_order(None)

    def _on_certificate(self, _payload: None) -> Reply:
        return 200, self._chain

    def _challenge(self) -> dict[str, Any]:
        error = {"error": self.failure} if self._status() == "invalid" else {}
        return {"type": "http-01", "url": self.link("challenge"), "token": "A" * 43, "status": self._status(), **error}

    def _status(self) -> str:
        if self.validation_began is None or self._now() < self.validation_began + self.validation_seconds:
            return "pending"
        return "valid" if self.failure is None else "invalid"

    def link(self, endpoint: str) -> str:
        if endpoint == "account" and self.signer in self.accounts:
            return f"{self.url}/account/{self.accounts.index(self.signer)}"
        return f"{self.url}/{endpoint}/{len(self.posts)}"


class Handler(BaseHTTPRequestHandler):
    server: AcmeServer

    def do_GET(self) -> None:
        self._serve(None)

    do_HEAD = do_GET  # noqa: N815 - the name that http.server looks for

    def do_POST(self) -> None:
        signed = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self._serve(
            json.loads(_decode(signed["payload"])) if signed["payload"] else None, self.server.authenticate(signed)
        )

    def _serve(self, payload: Any, refusal: Reply | None = None) -> None:
        server, endpoint = self.server, self.path.split("/")[1]
        if (reply := refusal or server.respond(endpoint, payload)) is None:
            return
        status, body = reply
        nonce = urlsafe_b64encode(next(server.serials).to_bytes(12)).decode()
        server.nonces.add(nonce)
        self.send_response(status)
        self.send_header("Replay-Nonce", nonce)
        self.send_header("Location", server.link("order" if endpoint == "new_order" else endpoint))
        self.send_header("Link", f'<{server.link("authorization")}>;rel="up"')
        if not isinstance(body, str):
            self.send_header("Content-Type", "application/json" if status < 400 else "application/problem+json")
        self.end_headers()
        self.wfile.write((body if isinstance(body, str) else json.dumps(body)).encode())

    def log_message(self, *_: Any) -> None:
        pass


def _decode(text: str) -> bytes:
    return urlsafe_b64decode(text + "==")


@contextmanager
def an_acme_server(host: str, now: Callable[[], float]) -> Iterator[AcmeServer]:
    with AcmeServer(host, now) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
