"""Renders HAProxy's backend for one route, with the files that hold its certificate, users and error page."""

from __future__ import annotations

import re
from base64 import b64encode
from collections.abc import Iterator
from dataclasses import dataclass
from hashlib import sha256

from rmctl.controllers.providers import proxy_hold, proxy_log, proxy_rules
from rmctl.controllers.providers.agent_commands import File
from rmctl.controllers.providers.volume_commands import Secrets
from rmctl.resources.canonical_json import Document, digest_of
from rmctl.resources.kinds.route import WILDCARD, check_host, check_host_or_wildcard, check_path, wildcard_of
from rmctl.resources.records.proxies import CHECKS_BACKEND
from rmctl.resources.values import cache_last
from rmctl.store.auth.certificates import KEY, PROJECT

ENDPOINT = re.compile(r"([A-Za-z0-9][-A-Za-z0-9.]*|\[[0-9a-fA-F:.]+\]):[0-9]+", re.ASCII)
# A stop waits for the job's open connections, so the short purge delay closes the idle ones promptly.
BACKEND = """
backend {backend}
{log}
    balance roundrobin
    option redispatch 1
    retries 3
    default-server check inter 1s fall 2 rise 1 init-addr libc,none pool-purge-delay 250ms
{lines}
"""
# HAProxy resets a check's connection before the handshake is complete, so the job never accepts it.
CHECKS = f"""
backend {CHECKS_BACKEND}
    default-server check inter 1s fall 1 rise 1 downinter 250ms init-addr libc,none
"""
UNAVAILABLE = 'http-request return status 503 content-type text/plain string "this host has no {missing} yet\\n"'
AT_ZERO = 'http-request return status 503 content-type text/plain string "this service is scaled to zero\\n"'
# The health check only connects, so it passes a job that speaks another protocol. A route's credit is restored by any
# response of a job and halved by a failed request, so five consecutive failures use it up. Unlike a subtraction,
# halving cannot pass zero when threads race. The credit is only reported, and never stops requests.
FULL_CREDIT = 16
TRACK_CREDIT = """\
http-response set-var({credit}) int({full}) if {{ var({credit}) -m int lt {full} }}
http-after-response set-var({credit}) var({credit}),div(2) if {{ status {failures} }} {{ srv_id -m found }}"""


@dataclass(frozen=True)
class HostRoute:
    """An entry of the routing table, with its secrets read. A secret that is no longer stored is left out."""

    name: str
    host: str
    path: str
    redirect: str | None
    has_tls: bool
    has_basic_auth: bool
    http2: bool
    endpoints: list[str]
    certificate: File | None
    users: File | None
    error_page: File | None

    @classmethod
    def load(cls, name: str, table: Document, secrets: Secrets) -> HostRoute:
        entry = table["routes"][name]
        page = entry.get("errorPage")
        return cls(
            name=name,
            host=check_host_or_wildcard(entry.get("host", name)),
            path=check_path(entry["path"]) if "path" in entry else "",
            redirect=check_host(entry["redirect"]) if "redirect" in entry else None,
            has_tls="plain" not in entry,
            has_basic_auth="basicAuth" in entry,
            http2="http2" in entry,
            endpoints=endpoints(entry),
            certificate=_certificate(entry["certificate"], secrets) if "certificate" in entry else None,
            users=_users(entry["basicAuth"], secrets) if "basicAuth" in entry else None,
            error_page=File(f"errors/{digest_of(page)[:32]}.html", page) if page else None,
        )

    @property
    def backend(self) -> str:
        return f"host_{self.name}"

    @property
    def credit(self) -> str:
        """The name of the variable that reaches 0 when the route's jobs keep failing to respond."""
        return f"proc.credit_{digest_of(self.name)[:16]}"

    @property
    def is_wildcard(self) -> bool:
        return self.host.startswith(WILDCARD)

    @property
    def files(self) -> list[File]:
        return [file for file in (self.certificate, self.users, self.error_page) if file is not None]


def endpoints(entry: Document) -> list[str]:
    return [endpoint for endpoint in entry["backends"] if ENDPOINT.fullmatch(endpoint)]


def _certificate(stored: Document, secrets: Secrets) -> File | None:
    pem = secrets(PROJECT, stored["id"], KEY)
    return File(f"certificates/{stored['id']}.pem", pem, secret=True, mask=False) if pem else None


def _users(auth: Document, secrets: Secrets) -> File | None:
    """List the digest of each valid `Authorization` header. A password hash such as bcrypt would block the proxy."""
    digests = ""
    for user in auth["users"]:
        if password := secrets(auth["project"], auth["secret"], user):
            digests += sha256(b"Basic " + b64encode(f"{user}:{password}".encode())).hexdigest() + "\n"
    path = f"users/{auth['project']}.{auth['secret']}.list"
    return File(path, digests, secret=True, mask=False) if digests else None


def backend_section(route: HostRoute, table: Document) -> str:
    lines = [f"    {rule}" for rule in _access_rules(route, table)]
    if route.error_page is not None:
        lines.append(f'    http-error status 503 content-type "text/html; charset=utf-8" file {route.error_page.path}')
    if hold := proxy_hold.backend_lines(table, route.name):
        lines.append(hold)
    else:
        lines += (f"    {line}" for line in _forwarding(route, table))
    return BACKEND.format(backend=route.backend, log=proxy_log.backend_lines(table, route.name), lines="\n".join(lines))


def checks_section(table: Document) -> str:
    checks = table.get("checks", {})
    servers = "".join(f"    server {name} {to}\n" for name, to in checks.items() if ENDPOINT.fullmatch(to))
    return CHECKS + servers if servers else ""


def _access_rules(route: HostRoute, table: Document) -> Iterator[str]:
    """Require HTTPS first, so that a browser is never asked for a password over plain HTTP."""
    yield from proxy_rules.backend_rules(table["routes"][route.name])
    if route.has_tls:
        yield "acl plain req.hdr(X-Forwarded-Proto) -m str http"
        if route.certificate is None:
            yield f"{UNAVAILABLE.format(missing='certificate')} if plain"
        else:
            host = "%[var(txn.host)]" if route.is_wildcard else route.host
            yield f"http-request redirect prefix {_origin(host, table, has_tls=True)} code 308 if plain"
    if route.users is not None:
        is_known = f"req.fhdr(authorization),sha2(256),hex -m str -i -f {route.users.path}"
        yield f"http-request auth realm rmctl unless {{ {is_known} }}"
    elif route.has_basic_auth:
        yield UNAVAILABLE.format(missing="users")


def _forwarding(route: HostRoute, table: Document) -> Iterator[str]:
    if route.redirect is not None:
        yield f"http-request redirect prefix {_redirect_origin(route.redirect, route, table)} code 308"
        return
    if "scaledToZero" in table["routes"][route.name]:
        yield "http-request set-log-level silent"  # every count comes from the log, and these responses are no errors
        if route.error_page is None:
            yield AT_ZERO
        return
    if route.users is not None:
        yield "http-request del-header Authorization"
    yield from proxy_rules.forwarding_rules(table["routes"][route.name])
    failures = "502 503" if route.http2 else "502"  # a failed HTTP/2 handshake counts as a failed connection
    yield from TRACK_CREDIT.format(credit=route.credit, full=FULL_CREDIT, failures=failures).splitlines()
    for number, endpoint in enumerate(route.endpoints):
        server = f"server {proxy_log.server_name(table, route.name, endpoint, number)} {endpoint}"
        yield f"{server} proto h2" if route.http2 else server


def _redirect_origin(target: str, route: HostRoute, table: Document) -> str:
    """A host on this edge has the edge's port and its own scheme. Any other is assumed to have the route's scheme."""
    entries = _entries_by_host(table)
    if entry := entries.get(target) or entries.get(wildcard_of(target)):
        return _origin(target, table, has_tls="plain" not in entry)
    return f"https://{target}" if route.has_tls else f"http://{target}"


@cache_last
def _entries_by_host(table: Document) -> dict[str, Document]:
    return {entry.get("host", name): entry for name, entry in table["routes"].items()}


def _origin(host: str, table: Document, *, has_tls: bool) -> str:
    http, https = table["ports"]
    if has_tls:
        return f"https://{host}" if https == 443 else f"https://{host}:{https}"
    return f"http://{host}" if http == 80 else f"http://{host}:{http}"
