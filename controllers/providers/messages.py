"""Delivers the messages of alerts: by mail, and to web hooks."""

from __future__ import annotations

import http.client
import ipaddress
import json
import smtplib
import socket
import ssl
import string
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from email.message import EmailMessage
from email.utils import formatdate
from types import MappingProxyType
from urllib.parse import SplitResult, quote, urlsplit

from rmctl.controllers.message_requests import PROVIDER, SEND
from rmctl.controllers.runtime.controller import Reader
from rmctl.controllers.runtime.driver import Safety
from rmctl.resources.canonical_json import Document
from rmctl.resources.records.effect import Absent, Answer, Applied, Deferred, EffectRecord, Observation, Rejected
from rmctl.store.environment import Environment

TIMEOUT_SECONDS = 15.0
FIRST_RETRY_SECONDS, LONGEST_RETRY_SECONDS = 5.0, 600.0
GIVE_UP_SECONDS = 3600.0
NO_MAIL = "the server has no [mail] settings"

Secrets = Callable[[str, str, str], str | None]
"""(project, secret, key) to the value."""


METADATA = ipaddress.ip_address("fd00:ec2::254")
"""The metadata service of EC2 beside its link-local address."""


class Undelivered(Exception):
    """Why a message did not arrive. It is tried again."""


@dataclass(frozen=True)
class MailServer:
    """`security`: `starttls` where the server offers it, `tls` from the first byte, or `none`."""

    host: str
    port: int
    sender: str
    user: str = ""
    password: tuple[str, str, str] | None = None
    """Project, secret and key."""
    security: str = "starttls"


class MessageDriver:
    """Tries each message for an hour. A message can arrive twice, with the same id, if the answer to it was lost."""

    provider = PROVIDER
    creates = frozenset({SEND})
    safe: Mapping[str, Safety] = MappingProxyType({SEND: "token"})
    """Both a mail and a call carry the id of the effect, by which a receiver knows the second one."""

    def __init__(self, environment: Environment, secrets: Secrets, mail: MailServer | None = None) -> None:
        self._environment = environment
        self._secrets = secrets
        self._mail = mail

    def observe(self, effect: EffectRecord, reader: Reader) -> Observation:  # noqa: ARG002  nobody can be asked
        return Absent()

    def apply(self, effect: EffectRecord) -> Answer:
        request, to = effect.request, effect.request["to"]
        try:
            if "mail" in to:
                self._send_mail(effect, to["mail"])
            else:
                self._call(effect.id, request["project"], to["url"], request)
        except (Undelivered, OSError, smtplib.SMTPException, http.client.HTTPException) as error:
            return self._failed(effect, _reason(error))
        return Applied(effect.id)

    def _failed(self, effect: EffectRecord, reason: str) -> Answer:
        if self._environment.now() >= effect.created_at + GIVE_UP_SECONDS:
            return Rejected(f"{reason}; gave up after an hour", "UNDELIVERED")
        pause = FIRST_RETRY_SECONDS * 2 ** min(effect.attempts - 1, 10)
        return Deferred(reason, min(pause, LONGEST_RETRY_SECONDS))

    def _send_mail(self, effect: EffectRecord, address: str) -> None:
        server, request = self._mail, effect.request
        if server is None:
            raise Undelivered(NO_MAIL)
        message = EmailMessage()
        message["From"], message["To"], message["Subject"] = server.sender, address, request["subject"]
        message["Message-ID"] = f"<{effect.id.replace(':', '.').replace('/', '.')}@rmctl>"
        message["Date"] = formatdate(effect.created_at, usegmt=True)
        message["Auto-Submitted"] = "auto-generated"
        message.set_content(request["text"] + "\n")
        encrypted = server.security == "tls"
        context = ssl.create_default_context()
        with (
            smtplib.SMTP_SSL(server.host, server.port, timeout=TIMEOUT_SECONDS, context=context)
            if encrypted
            else smtplib.SMTP(server.host, server.port, timeout=TIMEOUT_SECONDS)
        ) as session:
            session.ehlo()
            if server.security == "starttls" and session.has_extn("starttls"):
                session.starttls(context=context)
                session.ehlo()
                encrypted = True
            if server.password is not None:
                if not encrypted and not _is_loopback(server.host):
                    raise Undelivered(f"{server.host} offers no encryption, so the password was not sent")
                password = self._secret(*server.password)
                if not f"{server.user}{password}".isascii():
                    raise Undelivered("user and password of [mail] must be ASCII")
                session.login(server.user, password)
            session.send_message(message)

    def _call(self, identity: str, project: str, where: Document, request: Document) -> None:
        url = self._secret(project, where["secret"], where["key"]).strip()
        parts = _parts_of(url)
        if parts is None:
            raise Undelivered(f"secret {where['secret']}/{where['key']} is not an https URL")
        port = parts.port or (443 if parts.scheme == "https" else 80)
        connection = _connect(parts, port)
        try:
            body = json.dumps({"text": f"{request['subject']}\n\n{request['text']}", "items": request["items"]})
            headers = {"Content-Type": "application/json", "Idempotency-Key": identity, "User-Agent": "rmctl"}
            path = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
            connection.request("POST", quote(path, safe=string.punctuation), body, headers)
            status = connection.getresponse().status
        finally:
            connection.close()
        if not 200 <= status < 300:
            raise Undelivered(f"the web hook answered {status}")

    def _secret(self, project: str, name: str, key: str) -> str:
        value = self._secrets(project, name, key)
        if value is None:
            raise Undelivered(f"secret {name} has no key {key}; set it with `rmctl secret set {name} {key}`")
        return value


def _parts_of(url: str) -> SplitResult | None:
    """None unless it is a URL of HTTP. The errors of the parser are dropped: they quote the URL, which is secret."""
    try:
        parts = urlsplit(url)
        valid = (parts.hostname or "").encode("idna") and parts.port != 0
    except ValueError:
        return None
    return parts if valid and parts.scheme in ("http", "https") else None


def _connect(parts: SplitResult, port: int) -> http.client.HTTPConnection:
    """A connection to an address that was checked, so that a name cannot lead elsewhere afterwards."""
    assert parts.hostname is not None
    addresses = [str(found[4][0]) for found in socket.getaddrinfo(parts.hostname, port, type=socket.SOCK_STREAM)]
    for address in addresses:
        check_address(address, encrypted=parts.scheme == "https")
    plain = connect_to_first(addresses, port)
    plain.settimeout(TIMEOUT_SECONDS)
    if parts.scheme == "http":
        connection = http.client.HTTPConnection(parts.hostname, port, timeout=TIMEOUT_SECONDS)
        connection.sock = plain
        return connection
    secure = http.client.HTTPSConnection(parts.hostname, port, timeout=TIMEOUT_SECONDS)
    try:
        secure.sock = ssl.create_default_context().wrap_socket(plain, server_hostname=parts.hostname)
    except OSError:
        plain.close()
        raise
    return secure


def connect_to_first(addresses: Sequence[str], port: int) -> socket.socket:
    """Try the addresses in order: a host may have one of IPv6 that cannot be reached. Raises the error of the last."""
    for address in addresses[:-1]:
        with suppress(OSError):
            return socket.create_connection((address, port), TIMEOUT_SECONDS / len(addresses))
    return socket.create_connection((addresses[-1], port), TIMEOUT_SECONDS / len(addresses))


def check_address(text: str, *, encrypted: bool) -> None:
    """Raises Undelivered. Link-local addresses belong to metadata services; only loopback may do without TLS."""
    address = ipaddress.ip_address(text.partition("%")[0])
    mapped = getattr(address, "ipv4_mapped", None) or address
    if mapped.is_link_local or mapped.is_multicast or mapped.is_unspecified or mapped == METADATA:
        raise Undelivered(f"web hooks may not lead to {mapped}")
    if not encrypted and not mapped.is_loopback:
        raise Undelivered("the web hook needs an https URL, since it leads to another machine")


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _reason(error: Exception) -> str:
    match error:
        case smtplib.SMTPRecipientsRefused(recipients=refused):
            code, words = next(iter(refused.values()))
            return f"the mail server refused the address: {code} {words.decode(errors='replace')}"
        case smtplib.SMTPResponseException(smtp_code=code, smtp_error=words):
            text = words.decode(errors="replace") if isinstance(words, bytes) else words
            return f"the mail server answered {code} {text}"
        case http.client.HTTPException():  # its text would quote the answer
            return "the web hook sent no HTTP answer"
        case OSError(strerror=str(words)):
            return words
        case _:
            return str(error) or type(error).__name__
