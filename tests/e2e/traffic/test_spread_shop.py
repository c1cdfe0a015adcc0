"""A shop on three machines, under HTTPS requests that each write to PostgreSQL.

The node `a` has the edge and the database. `c` has Docker if that is installed, and the others have Podman.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import pytest

from tests.support import database_site
from tests.support.container_lan import LAN_PROGRAMS, REGISTRY, ContainerLan, a_container_lan
from tests.support.traffic_clients import Requests, in_background
from tests.support.waiting import until

pytestmark = [
    pytest.mark.needs(*LAN_PROGRAMS, "haproxy", "pebble", "postgres"),
    pytest.mark.night,
    pytest.mark.timeout(900),
]
HOST = "shop.example.com"
IMAGE = f"{REGISTRY}/shop:1"
MEMBERS = ("shop/web", "shop/web-2", "shop/web-3")
CLIENTS = 4
WEB = """\
import os, subprocess
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

VERSION, MEMBER = os.environ["VERSION"], os.environ.get("RM_MEMBER", "1")

class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.query("select 1")

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.query(f"insert into orders (v{VERSION}) values (true) returning id")

    def query(self, statement):
        result = subprocess.run(["psql", "-qAtc", statement], capture_output=True, text=True)
        body = f"{VERSION} {MEMBER} {result.stdout}{result.stderr}".encode()
        self.send_response(500 if result.returncode else 200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

ThreadingHTTPServer(("", 3000), Handler).serve_forever()
"""
DATABASE = """\
if ! test -e $PGDATA/PG_VERSION; then
    initdb --no-sync --no-locale --wal-segsize=1 -U postgres
    echo host all all all trust >>$PGDATA/pg_hba.conf
fi
exec postgres -c listen_addresses=0.0.0.0 -c unix_socket_directories=/tmp -c fsync=off
"""


def shop(version: int) -> str:
    """Each version writes to a column that its own migration adds."""
    return f"""\
name: shop
x-rmctl: {{network: spread}}
x-app: &app
  image: {IMAGE}
  init: true
  stop_signal: SIGTERM
  volumes: ["/usr:/usr:ro", "./app:/app:ro"]
  environment: {{PGHOST: db, PGUSER: postgres, VERSION: "{version}"}}
  depends_on: {{migrate: {{condition: service_completed_successfully}}}}
services:
  db:
    image: {IMAGE}
    command: [sh, /database.sh]
    expose: [5432]
    volumes: ["/usr:/usr:ro", "./database.sh:/database.sh:ro", "data:/data"]
    healthcheck: {{test: [CMD, pg_isready, -h, 127.0.0.1], interval: 5s}}
    deploy: {{placement: {{constraints: ["node.hostname == a"]}}}}
  migrate:
    <<: *app
    command:
      - psql
      - -c
      - create table if not exists orders (id serial, is_shipped bool); alter table orders add v{version} bool
    depends_on: {{db: {{condition: service_healthy}}}}
  web:
    <<: *app
    command: [python3, /app/web.py]
    expose: [3000]
    deploy: {{replicas: 3}}
    x-rmctl: {{readiness: {{http: /}}}}
    labels: {{rmctl.host: {HOST}}}
  worker:
    <<: *app
    command: [sh, -c, "while sleep 1; do psql -qc 'update orders set is_shipped = true where is_shipped is null'; done"]
volumes: {{data: {{}}}}
"""


@pytest.fixture
def lan() -> Iterator[ContainerLan]:
    with a_container_lan() as lan:
        lan.flags += ("--share=/usr",)
        lan.add_node("a", "edge=yes")
        lan.add_node("b")
        lan.add_node("c", prefers_docker=True)
        lan.engines["a"].podman("load", stdin=database_site.image_archive())
        lan.engines["a"].podman("push", database_site.IMAGE, f"docker://{IMAGE}")
        lan.apply("edge", "edge", {"nodes": "edge=yes", "acme": lan.start_pebble(**{HOST: lan.machines["a"].ip})})
        (lan.directory / "app").mkdir()
        (lan.directory / "app/web.py").write_text(WEB)
        (lan.directory / "database.sh").write_text(DATABASE)
        yield lan


@contextmanager
def customers(lan: ContainerLan, step: str, version: int) -> Iterator[list[Requests]]:
    """Send requests during a step, and afterwards until every member has responded with this version."""
    clients = [Requests(lan, lan.machines["a"].ip, HOST, 0.2, keep_alive=bool(index % 2)) for index in range(CLIENTS)]
    with ExitStack() as running:
        for client in clients:
            running.enter_context(in_background(client.run))
        until(lambda: all(client.bodies for client in clients))
        yield clients
        counts = [len(client.bodies) for client in clients]

        def responders() -> set[str]:
            recent = (body for client, count in zip(clients, counts, strict=True) for body in client.bodies[count:])
            return {body.rpartition(" ")[0] for body in recent}

        until(responders, lambda seen: seen >= {f"{version} {member}" for member in "123"})
    served = sum(len(client.bodies) for client in clients)
    print(f"{step}: {served} requests served, {len(failures(clients))} failed", Counter(failures(clients)))


def failures(clients: list[Requests]) -> list[str]:
    return [str(failure) for client in clients for failure in client.failures]


def web_nodes(lan: ContainerLan) -> list[str]:
    statuses = lan.statuses()
    return sorted(statuses[member].get("node") or "" for member in MEMBERS)


def test_a_shop_serves_through_a_deploy_a_drain_and_a_cut(lan):
    lan.deploy(shop(1))
    lan.ok("wait", f"route/{HOST}")
    assert web_nodes(lan) == ["a", "b", "c"]
    database = lan.instances()["shop/db"]

    with customers(lan, "deploy", 2) as deploy:
        result = lan.compose(shop(2), "--wait", "--timeout=300s")
        assert result.code == 0, result
    assert failures(deploy) == []
    assert web_nodes(lan) == ["a", "b", "c"]

    with customers(lan, "drain", 2) as drain:
        lan.ok("drain", "b")
        until(lambda: web_nodes(lan), lambda nodes: set(nodes) <= {"a", "c"}, timeout=120)
        lan.wait("bundle/shop", "AllRunning")
    assert failures(drain) == []
    lan.ok("uncordon", "b")

    with customers(lan, "cut", 2) as cut:
        lan.cut("c")
        until(lambda: web_nodes(lan), lambda nodes: set(nodes) <= {"a", "b"}, timeout=300)
        lan.wait("bundle/shop", "AllRunning")
    assert len(failures(cut)) <= CLIENTS  # only a request that was in flight may fail

    confirmed = {body.split()[2] for client in (*deploy, *drain, *cut) for body in client.bodies}
    shipped = "psql -U postgres -qAtc 'select id from orders where is_shipped'"
    until(lambda: confirmed - set(lan.shell("shop/db", shipped).split()), lambda missing: not missing)
    assert lan.instances()["shop/db"] == database
