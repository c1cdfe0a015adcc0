"""The example PostgreSQL operator, with a real server, engine, database and backup repository."""

import json
import subprocess
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.container_nodes import a_container_node
from tests.support.database_site import VOLUME_PROGRAMS, DatabaseSite, image_archive
from tests.support.waiting import until

pytestmark = [pytest.mark.needs(*VOLUME_PROGRAMS, "root"), pytest.mark.timeout(600)]
DEFINITION = Path(__file__).parents[3] / "examples/16-controllers/postgres.resource_manager.py"
OLD, NEW = "database:17", "database:17.1"
# Like the official image: the superuser's password comes from the environment, and TCP logins need a password.
START = """\
echo "$POSTGRES_PASSWORD" >/tmp/password
test -e "$PGDATA/PG_VERSION" ||
    initdb --no-sync --no-locale --wal-segsize=1 -U postgres --pwfile=/tmp/password --auth-host=scram-sha-256
echo 'host all all all scram-sha-256' >>"$PGDATA/pg_hba.conf"
exec postgres -c shared_buffers=1MB -c 'listen_addresses=*' -c unix_socket_directories=/tmp
"""


class SharedNetworkSite(DatabaseSite):
    """The server runs in node a's network namespace, so that a reconcile can reach the database."""

    def _spawn(self, args, stdin, stderr):
        if args[0] != "server":
            return super()._spawn(args, stdin, stderr)
        command = [*self.hosts["a"].enter, *self.command, *args]
        options = {"cwd": self.directory, "env": self.environment, "stdin": stdin, "stderr": stderr}
        return subprocess.Popen(command, stdout=subprocess.PIPE, text=True, **options)


@pytest.fixture
def site():
    with tempfile.TemporaryDirectory(prefix="rmctl-") as directory, ExitStack() as engines:
        site = SharedNetworkSite(Path(directory), engines)
        node = site.hosts["a"] = engines.enter_context(a_container_node())
        engines.callback(site.end)
        node.podman("load", stdin=image_archive(OLD))
        node.podman("tag", OLD, f"docker.io/library/{NEW}")
        definitions = site.directory / ".rm/resource-managers"
        definitions.mkdir(parents=True)
        mounts = '{DATA: "data", "/usr": "/usr:ro"}'  # the test image borrows the machine's programs
        (definitions / DEFINITION.name).write_text(DEFINITION.read_text().replace('{DATA: "data"}', mounts))
        site.server()
        site.add_node("a")
        template = {"command": ["/bin/sh", "-c", START]}
        site.apply({"apiVersion": "rmctl/v1", "kind": "template", "metadata": {"name": "db"}, "spec": template})
        yield site


def a_database(site, image, *roles):
    spec = {"image": image, "backupTo": str(site.backups), "roles": roles}
    return {"apiVersion": "rmctl/v1", "kind": "postgres", "metadata": {"name": "shop"}, "spec": spec}


def logins(site):
    return site.ok("exec", "shop/db", "--", "psql", "-Atc", "SELECT usename FROM pg_shadow ORDER BY 1").split()


def test_a_database_is_repaired_after_a_restore_and_backed_up_before_an_upgrade(site):
    site.apply(a_database(site, OLD, "orders"), "--wait", "--timeout=2m")
    assert logins(site) == ["orders", "postgres"]
    until(lambda: site.status("volume/shop/data").get("lastBackup"))

    site.apply(a_database(site, OLD, "orders", "stock"), "--wait")
    site.ok("volume", "restore", "shop/data", "--yes")
    site.ok("wait", "bundle/shop")
    until(lambda: "stock" in logins(site))
    assert "setting the password of stock" in site.ok("logs", "postgres/shop")

    site.ok("wait", "postgres/shop")
    planned = site.ok("plan", "-f", "-", stdin=json.dumps(a_database(site, NEW, "orders", "stock", "audit")))
    assert "volume/shop/primary/data would change" in planned
    assert logins(site) == ["orders", "postgres", "stock"]

    site.apply(a_database(site, NEW, "orders", "stock"), "--wait")
    assert site.status("postgres/shop")["image"] == NEW
    _header, *backups = site.ok("volume", "history", "shop/data").splitlines()
    assert len(backups) == 2
