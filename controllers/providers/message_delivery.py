"""Delivers alert messages by email and webhook."""

from __future__ import annotations

import base64
import http.client
import ipaddress
import json
import smtplib
import socket
import ssl
import string
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from email.message import EmailMessage
from email.utils import formatdate
from queue import Empty, SimpleQueue
from types import MappingProxyType
from urllib.parse import SplitResult, quote, unquote_to_bytes, urlsplit
from weakref import WeakValueDictionary

import structlog

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.providers.hook_formats import ROUTING_KEY_LENGTH, BadRoutingKey, requests_for
from rmctl.controllers.providers.message_effect import PROVIDER
from rmctl.controllers.runtime.driver import Safety
from rmctl.controllers.runtime.retry import exponential_delay
from rmctl.resources.canonical_json import Document
from rmctl.resources.commands import set_secret
from rmctl.resources.durations import format_duration
from rmctl.resources.installation import is_loopback
from rmctl.resources.kinds.alert import mail_recipients
from rmctl.resources.records.effect import Absent, Applied, ApplyResult, Deferred, EffectRecord, Observation, Rejected
from rmctl.resources.records.effect_kinds import SEND_MESSAGE
from rmctl.store.environment import Environment

log = structlog.get_logger("rmctl.effect")
DEADLINE_SECONDS = 30.0
"""The timeout for a whole attempt, including name resolution, connecting, TLS, and all requests and responses."""
CONNECT_SECONDS = 15.0
FIRST_RETRY_SECONDS, MAX_RETRY_SECONDS = 5.0, 600.0
DELIVERY_TIMEOUT_SECONDS = 3600.0
NO_MAIL = "the server has no [mail] settings"

Secrets = Callable[[str, str, str], str | None]
"""Returns the value for (project, secret, key)."""


METADATA = ipaddress.ip_address("fd00:ec2::254")
"""The IPv6 address of EC2's metadata service, which is not link-local."""


class Undelivered(Exception):
    """A message could not be delivered, and will be retried."""


@dataclass(frozen=True)
class MailServer:
    """SMTP settings. `security` is `starttls` (if the server offers it), `tls` (implicit TLS) or `none`."""

    host: str
    port: int
    sender: str
    user: str = ""
    password: tuple[str, str, str] | None = None
    """The (project, secret, key) that holds the password."""
    security: str = "starttls"


class DeliveryAttempt:
    """A single delivery attempt. Ending it from another thread interrupts any read or write on its socket."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._ended = False
        self._sockets: list[socket.socket] = []

    def connect(self, addresses: Sequence[str], port: int) -> socket.socket:
        """Open a connection. Raises OSError on failure, or if the attempt has already ended."""
        connection = connect_to_first(addresses, port)
        connection.settimeout(None)
        with self._lock:
            if self._ended:
                connection.close()
                raise TimeoutError
            self._sockets.append(connection.dup())  # TLS takes ownership of the original descriptor
        return connection

    def end(self) -> bool:
        """End the attempt. Returns True only for the first caller, which must report the outcome."""
        with self._lock:
            first, self._ended = not self._ended, True
            while self._sockets:
                with self._sockets.pop() as connection, suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)
        return first


class MessageDriver:
    """Sends alert messages, retrying each for up to an hour.

    If a response is lost, the message may be delivered twice, with the same id. Each attempt has a timeout and runs in
    its own thread, so that a slow destination does not delay others.
    """

    provider = PROVIDER
    creates = frozenset({SEND_MESSAGE})
    safe: Mapping[str, Safety] = MappingProxyType({SEND_MESSAGE: "token"})
    """Emails and webhook calls both carry the effect id, which lets the receiver deduplicate them."""

    def __init__(
        self,
        environment: Environment,
        secrets: Secrets,
        mail: MailServer | None = None,
        timeout_seconds: float = DEADLINE_SECONDS,
    ) -> None:
        self.timeout_seconds = timeout_seconds
        self._environment = environment
        self._secrets = secrets
        self._mail = mail
        self._attempts: WeakValueDictionary[str, DeliveryAttempt] = WeakValueDictionary()
        """Keyed by effect id. An entry lives as long as the attempt's thread."""

    def observe(self, effect: EffectRecord, reader: FleetReader) -> Observation:  # noqa: ARG002  not observable
        return Absent()

    def apply(self, effect: EffectRecord) -> ApplyResult:
        results: SimpleQueue[ApplyResult] = SimpleQueue()
        self.post(effect, results.put)
        try:
            return results.get(timeout=self.timeout_seconds)
        except Empty:
            return self.time_out(effect) or results.get()

    def post(self, effect: EffectRecord, on_response: Callable[[ApplyResult], None]) -> None:
        attempt = self._attempts[effect.id] = DeliveryAttempt()

        def run() -> None:
            result = self._deliver(effect, attempt)
            if attempt.end():
                on_response(result)

        self._environment.spawn(f"{PROVIDER}-{effect.key}", run)

    def time_out(self, effect: EffectRecord) -> ApplyResult | None:
        attempt = self._attempts.get(effect.id)
        if attempt is None or not attempt.end():
            return None
        return self._failed(effect, f"no complete response within {format_duration(self.timeout_seconds)}")

    def _deliver(self, effect: EffectRecord, attempt: DeliveryAttempt) -> ApplyResult:
        to = effect.request["to"]
        try:
            if "mail" in to:
                self._send_mail(effect, to["mail"], attempt)
            else:
                self._call(effect, to, attempt)
        except (Undelivered, OSError, smtplib.SMTPException, http.client.HTTPException) as error:
            return self._failed(effect, _reason(error))
        except Exception as error:  # otherwise the task would be restarted and resend the message
            log.exception("failed to send a message", effect=effect.id)
            return self._failed(effect, f"internal error: {type(error).__name__}")
        return Applied(effect.id)

    def _failed(self, effect: EffectRecord, reason: str) -> ApplyResult:
        if self._environment.now() >= effect.created_at + DELIVERY_TIMEOUT_SECONDS:
            return Rejected(f"{reason}; gave up after an hour", "UNDELIVERED")
        return Deferred(reason, exponential_delay(effect.attempts, FIRST_RETRY_SECONDS, MAX_RETRY_SECONDS))

    def _send_mail(self, effect: EffectRecord, address: str, attempt: DeliveryAttempt) -> None:
        server, recipients = self._mail, mail_recipients(address)
        if server is None:
            raise Undelivered(NO_MAIL)
        if not recipients:
            raise Undelivered("the recipient is not a valid email address; expected NAME@DOMAIN")
        encrypted = server.security == "tls"
        with closing(MailSession(server, attempt)) as session:
            session.ehlo()
            if server.security == "starttls" and session.has_extn("starttls"):
                session.starttls(context=ssl.create_default_context())
                session.ehlo()
                encrypted = True
            if server.password is not None:
                if not encrypted and not is_loopback(server.host):
                    raise Undelivered(f"{server.host} does not support encryption, so the password was not sent")
                password = self._secret(*server.password)
                if not f"{server.user}{password}".isascii():
                    raise Undelivered("the user and password in [mail] must be ASCII")
                session.login(server.user, password)
            session.send_message(_mail_of(effect, server.sender, address), to_addrs=recipients)
            with suppress(OSError):  # already accepted, so a slow reply to QUIT must not cause a retry
                session.putcmd("quit")

    def _call(self, effect: EffectRecord, to: Document, attempt: DeliveryAttempt) -> None:
        name, key, format_ = to["url"]["secret"], to["url"]["key"], to.get("format", "json")
        parts = _parts_of(self._secret(effect.request["project"], name, key).strip())
        if parts is None:
            raise Undelivered(f"secret {name}/{key} is not an https URL")
        try:
            requests = requests_for(format_, parts.query, effect.request)
        except BadRoutingKey:
            raise Undelivered(
                f"the URL must end in ?routing_key=KEY, with a key of {ROUTING_KEY_LENGTH} characters"
            ) from None
        headers = {"Content-Type": "application/json", "User-Agent": "rmctl", **_authorization(parts)}
        for index, (query, body) in enumerate(requests):
            path = quote((parts.path or "/") + (f"?{query}" if query else ""), safe=string.punctuation)
            identity = {"Idempotency-Key": f"{effect.id}/{index}" if index else effect.id}
            with closing(_connect(parts, attempt)) as connection:
                connection.request("POST", path, json.dumps(body), headers | identity)
                with connection.getresponse() as response:
                    status = response.status
            if not 200 <= status < 300:
                raise Undelivered(_status_error(status, format_))

    def _secret(self, project: str, name: str, key: str) -> str:
        value = self._secrets(project, name, key)
        if value is None:
            raise Undelivered(f"secret {name} has no key {key}; set it with `{set_secret(project, name, key)}`")
        return value


class MailSession(smtplib.SMTP):
    """An SMTP session whose socket belongs to an attempt."""

    def __init__(self, server: MailServer, attempt: DeliveryAttempt) -> None:
        self._attempt = attempt
        self._implicit_tls = server.security == "tls"
        super().__init__(server.host, server.port)

    def _get_socket(self, host: str, port: int, _timeout: float) -> socket.socket:
        plain = self._attempt.connect(_resolve(host, port), port)
        return ssl.create_default_context().wrap_socket(plain, server_hostname=host) if self._implicit_tls else plain


def _mail_of(effect: EffectRecord, sender: str, address: str) -> EmailMessage:
    message, text = EmailMessage(), effect.request["text"]
    message["From"], message["To"] = sender, address
    message["Subject"] = " ".join(effect.request["subject"].splitlines())
    message["Message-ID"] = f"<{effect.id.replace(':', '.').replace('/', '.')}@rmctl>"
    message["Date"] = formatdate(effect.created_at, usegmt=True)
    message["Auto-Submitted"] = "auto-generated"
    message.set_content(f"{text}\n", cte=None if text.isascii() else "quoted-printable")  # 8BITMIME is optional
    return message


def _parts_of(url: str) -> SplitResult | None:
    """Parse an HTTP(S) URL, or return None. Parser errors are discarded because they quote the secret URL."""
    try:
        parts = urlsplit(url)
        valid = (parts.hostname or "").encode("idna") and parts.port != 0
    except ValueError:
        return None
    return parts if valid and parts.scheme in ("http", "https") else None


def _authorization(parts: SplitResult) -> dict[str, str]:
    """Return a Basic authentication header if the URL contains `USER:PASSWORD@`."""
    if not (parts.username or parts.password):
        return {}
    credentials = unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
    return {"Authorization": f"Basic {base64.b64encode(credentials).decode()}"}


def _status_error(status: int, format_: str) -> str:
    """Describe an error status. The body is omitted, so that alerts cannot be used to read from internal servers."""
    hint = f'; check that it expects format "{format_}"' if status == http.HTTPStatus.BAD_REQUEST else ""
    return f"the webhook returned {status} {http.client.responses.get(status, '')}".rstrip() + hint


def _connect(parts: SplitResult, attempt: DeliveryAttempt) -> http.client.HTTPConnection:
    """Resolve the URL's host, check that its addresses are allowed, and connect to one of them.

    The name is not resolved again after the check, which prevents DNS rebinding.
    """
    assert parts.hostname is not None
    encrypted = parts.scheme == "https"
    port = parts.port or (443 if encrypted else 80)
    addresses = _resolve(parts.hostname, port)
    for address in addresses:
        check_address(address, encrypted=encrypted)
    if not encrypted:
        connection = http.client.HTTPConnection(parts.hostname, port)
        connection.sock = attempt.connect(addresses, port)
        return connection
    context = ssl.create_default_context()
    secure = http.client.HTTPSConnection(parts.hostname, port, context=context)
    secure.sock = context.wrap_socket(attempt.connect(addresses, port), server_hostname=parts.hostname)
    return secure


def _resolve(host: str, port: int) -> list[str]:
    return [str(info[4][0]) for info in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)]


def connect_to_first(addresses: Sequence[str], port: int) -> socket.socket:
    """Try each address in order, since a host's IPv6 address may be unreachable. Raises the last error."""
    for address in addresses[:-1]:
        with suppress(OSError):
            return socket.create_connection((address, port), CONNECT_SECONDS / len(addresses))
    return socket.create_connection((addresses[-1], port), CONNECT_SECONDS / len(addresses))


def check_address(text: str, *, encrypted: bool) -> None:
    """Raise Undelivered if webhooks may not connect to this IP address.

    Link-local, multicast, unspecified and metadata service addresses are forbidden. Plain HTTP is allowed only on
    loopback addresses.
    """
    address = ipaddress.ip_address(text.partition("%")[0])
    mapped = getattr(address, "ipv4_mapped", None) or address
    if mapped.is_link_local or mapped.is_multicast or mapped.is_unspecified or mapped == METADATA:
        raise Undelivered(f"webhooks are not allowed to connect to {mapped}")
    if not encrypted and not mapped.is_loopback:
        raise Undelivered("a webhook on a remote host requires an https URL")


def _reason(error: Exception) -> str:
    match error:
        case smtplib.SMTPRecipientsRefused(recipients=refused):
            code, detail = next(iter(refused.values()))
            return f"the mail server rejected the address: {code} {detail.decode(errors='replace')}"
        case smtplib.SMTPResponseException(smtp_code=code, smtp_error=detail):
            text = detail.decode(errors="replace") if isinstance(detail, bytes) else detail
            return f"the mail server responded with {code} {text}"
        case http.client.HTTPException():  # its message would quote the response
            return "the webhook did not send a valid HTTP response"
        case OSError(strerror=str(detail)):
            return detail
        case _:
            return str(error) or type(error).__name__
