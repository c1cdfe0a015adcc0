"""Only certificates that HAProxy would accept are stored, and a rate limit is respected."""

from __future__ import annotations

import json
import ssl
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa

from rmctl.controllers.providers import certificate_keys, certificates
from rmctl.controllers.providers.certificate_errors import TryLater, Unusable
from tests.support.lan import a_certificate

HOST = "app.example.com"
CHAIN, KEY = a_certificate(HOST)
OTHER_CHAIN, OTHER_KEY = a_certificate("example.com", "*.app.example.com")


@pytest.mark.parametrize(
    ("chain", "key", "text"),
    [
        ("", KEY, "tls.crt is not a certificate chain"),
        (CHAIN, CHAIN, "tls.key is not an unencrypted private key"),
        (CHAIN, OTHER_KEY, "tls.key is not the key of a certificate"),
        (OTHER_CHAIN, OTHER_KEY, "not for app.example.com"),
        (*a_certificate(HOST, days=-1), "expired at"),
        (*a_certificate(HOST, key=rsa.generate_private_key(65537, 1024)), "at least 2048 bits"),  # noqa: S505
    ],
    ids=["empty", "no key", "wrong key", "wrong host", "expired", "weak"],
)
def test_an_unusable_certificate_is_refused(chain, key, text):
    with pytest.raises(Unusable, match=text):
        certificate_keys.validated(chain, key, HOST, time.time())


def test_a_wildcard_in_a_reversed_chain_with_crlf_is_normalized():
    chain, key = a_certificate("*.example.com")
    saved = f"Bag Attributes\n{OTHER_CHAIN}{chain}".replace("\n", "\r\n")
    assert certificate_keys.validated(saved, key, HOST, time.time())[0] == chain + OTHER_CHAIN + key


def test_a_server_without_acme_support_says_how_to_install_it(monkeypatch):
    monkeypatch.setitem(sys.modules, "rmctl.controllers.providers.acme_client", None)
    with pytest.raises(TryLater, match=r"in a checkout of rmctl, run `pipx install --force '\.\[acme\]'`"):
        certificates.connect({}, KEY, None)


@pytest.mark.parametrize(("header", "seconds"), [("120", 120), ("Thu, 01 Jan 1970 02:00:00 GMT", 7200), ("", 3600)])
def test_a_rate_limit_is_waited_out(tmp_path, monkeypatch, header, seconds):
    class RateLimited(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(429)
            self.send_header("Content-Type", "application/problem+json")
            self.send_header("Retry-After", header)
            self.end_headers()
            self.wfile.write(json.dumps({"type": "urn:ietf:params:acme:error:rateLimited", "detail": "slow"}).encode())

    monkeypatch.setenv("no_proxy", "localhost")
    chain, key = a_certificate("localhost")
    (pem := tmp_path / "server.pem").write_text(chain + key)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem)
    with HTTPServer(("127.0.0.1", 0), RateLimited) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.handle_request, daemon=True).start()
        request = {"directory": f"https://localhost:{server.server_port}/", "caCertificate": chain}
        with pytest.raises(TryLater, match="says: slow") as raised:
            certificates.connect({"request": request}, KEY, SimpleNamespace(now=lambda: 0.0)).open_order(HOST, KEY)
    assert raised.value.seconds == seconds
