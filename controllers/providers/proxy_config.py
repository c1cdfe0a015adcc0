"""Renders the edge's routing table as a configuration for HAProxy or nginx.

Host names and ports were validated when they were applied. An address comes from an agent, and is checked here.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from rmctl.controllers.providers import proxy_hold, proxy_log
from rmctl.controllers.providers.agent_commands import File
from rmctl.controllers.providers.volume_commands import Secrets
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.route import HTTP, check_host, check_listen
from rmctl.resources.records.proxies import CONFIG, REVISION_SOCKET
from rmctl.store.auth.certificates import KEY, PROJECT

ENDPOINT = re.compile(r"([A-Za-z0-9][-A-Za-z0-9.]*|\[[0-9a-fA-F:.]+\]):[0-9]+", re.ASCII)
CERTIFICATES = "certificates"

# An old worker would send an idle client's next request to the old backends. It passes the request through a socket
# instead, without connection reuse, so that it reaches the newest worker.
HAPROXY = """\
global
    hard-stop-after 24h
    tune.bufsize 65536
    ssl-default-bind-options ssl-min-ver TLSv1.2
{hold}
defaults
    mode http
    option idle-close-on-response
    timeout connect 2s
    timeout http-request 30s
    timeout http-keep-alive 60s
    timeout client 10m
    timeout server 10m
    timeout tunnel 24h

frontend revision
    bind unix@{socket}
    http-request return hdr revision {revision} content-type text/plain lf-string "backends{counts}"

frontend outer
    bind :{http}
    bind :{https} ssl strict-sni alpn h2,http/1.1 crt-list {certificates}
{log}
    http-request del-header Forwarded
    http-request set-header X-Forwarded-For %[src]
    http-request set-header X-Real-IP %[src]
    http-request set-header X-Forwarded-Host %[req.hdr(host)]
    http-request set-header X-Forwarded-Port %[dst_port]
    http-request set-header X-Forwarded-Proto %[ssl_fc,iif(https,http)]
{challenge}
    use_backend hop if {{ stopping }}
{routing}

backend hop
    http-reuse never
    option http-server-close
    retries 3
    server inner unix@inner.sock

frontend inner
    bind unix@inner.sock mode 600
{log}
{routing}

backend unknown
    http-request return status 404 content-type text/plain string "no route for this host\\n"
{backends}"""
ROUTING = """\
    use_backend host_%[req.hdr(host),field(1,:),lower,rtrim(.)]
    default_backend unknown"""
CHALLENGE = """\
    acl challenge path_reg ^/\\.well-known/acme-challenge/[-_A-Za-z0-9]+$
    acl secure ssl_fc
    http-request return content-type text/plain lf-string "%[path,field(-1,/)].{thumbprint}" if challenge !secure"""
# A stop waits for the job's open connections, so the short purge delay closes the idle ones promptly.
BACKEND = """
backend host_{host}
{log}
    acl plain req.hdr(X-Forwarded-Proto) -m str http
    http-request {plain} if plain
    balance roundrobin
    option redispatch 1
    retries 3
    default-server check inter 1s fall 2 rise 1 init-addr libc,none pool-purge-delay 250ms
{servers}
"""
NGINX = """\
include /etc/nginx/modules-enabled/*-stream.conf;
include /usr/share/nginx/modules/mod-stream.con[f];
daemon off;
pid nginx.pid;
error_log stderr warn;
worker_shutdown_timeout {shutdown};
events {{ worker_connections 4096; }}
stream {{
    server {{ listen unix:{socket}; return {revision}; }}
    upstream backends {{
{servers}
    }}
    server {{ listen {listen}; proxy_connect_timeout 2s; proxy_timeout {idle}; proxy_pass backends; }}
}}
"""


def proxy_files(table: Document, secrets: Secrets) -> tuple[File, ...]:
    """Return a proxy's configuration and certificates. A certificate that is no longer stored is left out."""
    if table["proxy"] != HTTP:
        return (File(CONFIG, _nginx(table)),)
    stored = {
        check_host(host): route["certificate"] for host, route in table["routes"].items() if "certificate" in route
    }
    pems = {host: pem for host, each in stored.items() if (pem := secrets(PROJECT, each["id"], KEY))}
    paths = {host: f"{CERTIFICATES}/{stored[host]['id']}.pem" for host in pems}
    listing = File(f"{CERTIFICATES}.list", "".join(f"{path} {host}\n" for host, path in paths.items()))
    config = HAPROXY.format(
        socket=REVISION_SOCKET,
        revision=table["revision"],
        counts="".join(f" {host}=%[nbsrv(host_{host})]" for host in map(check_host, table["routes"])),
        http=table["ports"][0],
        https=table["ports"][1],
        certificates=listing.path,
        routing=ROUTING,
        hold=proxy_hold.global_lines(table),
        log=proxy_log.frontend_lines(table),
        challenge=CHALLENGE.format(thumbprint=table["thumbprint"]) if table["thumbprint"] else "",
        backends="".join(_backend(table, check_host(host), has_certificate=host in pems) for host in table["routes"]),
    )
    keys = (File(paths[host], pem, secret=True, mask=False) for host, pem in pems.items())
    return (File(CONFIG, config), listing, *keys, *proxy_hold.files(table))


def _backend(table: Document, host: str, *, has_certificate: bool) -> str:
    port = "" if table["ports"][1] == 443 else f":{table['ports'][1]}"
    unavailable = 'return status 503 content-type text/plain string "this host has no certificate yet\\n"'
    servers = (
        f"    server {proxy_log.server_name(table, host, endpoint, n)} {endpoint}"
        for n, endpoint in enumerate(_endpoints(table["routes"][host]))
    )
    return BACKEND.format(
        host=host,
        log=proxy_log.backend_lines(table, host),
        plain=f"redirect prefix https://{host}{port} code 308" if has_certificate else unavailable,
        servers=proxy_hold.backend_lines(table, host) or "\n".join(servers),
    )


def _nginx(table: Document) -> str:
    port, protocol = check_listen(table["proxy"]).split("/")
    route = next(iter(table["routes"].values()), {"backends": ()})
    return NGINX.format(
        socket=REVISION_SOCKET,
        revision=table["revision"],
        shutdown="1s" if route.get("cuts") else "24h",
        servers="\n".join(
            f"        server {each} max_fails=0;" for each in [*_endpoints(route)] or ["127.0.0.1:1 down"]
        ),
        listen=f"{port} udp" if protocol == "udp" else port,
        idle="1m" if protocol == "udp" else "24h",
    )


def _endpoints(route: Document) -> Iterator[str]:
    return filter(ENDPOINT.fullmatch, route["backends"])
