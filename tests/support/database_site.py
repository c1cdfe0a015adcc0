"""Container nodes that run the machine's PostgreSQL on a volume, with rootless engines unless the user is root."""

from __future__ import annotations

import hashlib
import io
import json
import os
import re
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path
from typing import Any

from tests.support import postgres
from tests.support.container_engine import running_process
from tests.support.container_nodes import NETWORK_PROGRAMS, ContainerFleet, a_container_node, a_rootless_node
from tests.support.fleet import COMMAND
from tests.support.restic import PASSWORD, create_repository
from tests.support.waiting import until

VOLUME_PROGRAMS = (*(name for name in NETWORK_PROGRAMS if name != "root"), "postgres", "restic", "rsync")
IMAGE = "database:1"
"""Runs as user 999, declares `VOLUME /cache`, and expects the machine's /usr."""
LAYOUTS = {
    IMAGE: ("/data", "/cache"),
    "database:17": ("/var/lib/postgresql/data", "/var/lib/postgresql/data"),
    "database:18": ("/var/lib/postgresql/18/docker", "/var/lib/postgresql"),
}
"""Each image's PGDATA and VOLUME. The numbered ones have those of the official images."""
START = """\
test -e $PGDATA/PG_VERSION || initdb --no-sync --no-locale --wal-segsize=1 -U postgres >/dev/null
rm -f $PGDATA/postmaster.pid
exec postgres -c shared_buffers=1MB -c listen_addresses= -c unix_socket_directories=/tmp
"""
BASE_BACKUP = {"job": "db", "tar": True, "command": ["pg_basebackup", "-D-", "-Ft", "-Xfetch", "-cfast"]}


class DatabaseSite(ContainerFleet):
    """`backups` is a directory that every node shares."""

    def __init__(self, directory: Path, engines: ExitStack) -> None:
        super().__init__(directory, engines)
        self.backups = Path(engines.enter_context(tempfile.TemporaryDirectory(prefix="rmctl-backups-")))
        self.flags = ("--capacity=4", "--no-gpus", "--share=/usr", f"--share={self.backups}")

    def add_node(self, name: str, image: str = IMAGE) -> None:
        if name not in self.hosts:
            self.hosts[name] = self._engines.enter_context(
                a_rootless_node() if os.geteuid() else a_container_node(f"192.0.2.{len(self.hosts) + 1}")
            )
            self.hosts[name].podman("load", stdin=image_archive(image))
        self.agent(name, *self.flags, host=self.hosts[name])

    def cut_off(self, name: str) -> None:
        """Kill a node's agent, which leaves its containers running, and wait until the server notices."""
        self.kill_agent(name)
        until(lambda: self.status(f"node/{name}")["phase"] != "running")

    def ok(self, *args: str, stdin: str = "") -> str:
        """Return both outputs of a command that must succeed."""
        result = self.rmctl(*args, stdin=stdin)
        assert result.code == 0, f"{args}: {result}"
        return result.out + result.err

    def piped(self, *args: str, data: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        return subprocess.run([*COMMAND, *args], env=self.environment, input=data, capture_output=True, check=False)

    def apply(self, document: dict[str, Any], *flags: str) -> str:
        return self.ok("apply", "-f", "-", *flags, stdin=json.dumps(document))

    def status(self, name: str) -> dict[str, Any]:
        result = self.rmctl("get", name, "-o", "json")
        return {} if result.code else json.loads(result.out)["status"]

    def await_state(self, state: str, volume: str = "shop/pg_data") -> dict[str, Any]:
        return until(lambda: self.status(f"volume/{volume}"), lambda status: status.get("state") == state)

    def sql(self, statement: str, job: str = "shop/db") -> str:
        """Return the result, or an empty string if the statement fails."""
        result = self.rmctl("exec", job, "--", "psql", "-At", "-c", statement)
        return result.out.strip() if result.code == 0 else ""

    def insert(self, count: int, job: str = "shop/db") -> None:
        """Each `count` is inserted only once, so that the statement can be repeated."""
        is_new = f"NOT EXISTS (SELECT FROM orders WHERE batch = {count})"
        self._when_ready(
            f"INSERT INTO orders (batch) SELECT {count} FROM generate_series(1, {count}) WHERE {is_new}", job
        )

    def rows(self, job: str = "shop/db") -> int:
        return int(self._when_ready("SELECT count(*) FROM orders", job))

    def _when_ready(self, statement: str, job: str) -> str:
        """Run a statement once the job is running and PostgreSQL accepts connections."""
        script = 'until pg_isready -q; do sleep 0.2; done; psql -qAt -c "$0" -c "$1"'
        command = (
            "exec",
            job,
            "--",
            "/bin/sh",
            "-c",
            script,
            "CREATE TABLE IF NOT EXISTS orders (id serial, batch int)",
            statement,
        )
        until(lambda: self.status(f"job/{job}").get("phase"), lambda phase: phase == "running")
        return until(lambda: self.rmctl(*command), lambda result: result.code == 0).out

    def back_up_with(self, **backup: Any) -> Path:
        """Configure backups of shop/pg_data, and return its repository, which exists already unless `to` is given.

        PostgreSQL writes in the background, so changing files are accepted by default. `stop=None` omits the field.
        """
        backup = {name: value for name, value in ({"stop": False} | backup).items() if value is not None}
        repository = Path(backup.get("to", self.backups)) / "default/shop.primary.pg_data"
        if "to" not in backup and not repository.exists():
            create_repository(repository)
        for key in ("password", *("accessKey", "secretKey") * backup.get("to", "").startswith("s3:")):
            self.ok("secret", "set", "backups", key, stdin=PASSWORD)
        spec = {"backup": {"to": str(self.backups), "secret": "backups", **backup}}
        self.apply({"apiVersion": "rmctl/v1", "kind": "volume", "metadata": {"name": "shop/pg_data"}, "spec": spec})
        return repository

    def serve_storage(self, scheme: str) -> str:
        """Start moto or sshd in node a's network namespace, and return the location for backups."""
        host, key = self.hosts["a"], self.backups / "key"
        if scheme == "s3":
            command = [sys.executable, "-m", "tests.support.restic", "5000"]
            port, location = "5000", "s3:http://127.0.0.1:5000/backups"
        else:
            subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
            self.ok("secret", "set", "backups", "sshKey", stdin=key.read_text())
            self.ok("secret", "set", "backups", "knownHosts", stdin=f"127.0.0.1 {key.with_suffix('.pub').read_text()}")
            Path("/run/sshd").mkdir(exist_ok=True)
            options = (
                f"AuthorizedKeysFile={key}.pub",
                "StrictModes=no",
                "PidFile=none",
                "Subsystem=sftp internal-sftp",
            )
            command = ["/usr/sbin/sshd", "-De", "-f/dev/null", f"-h{key}", *(f"-o{option}" for option in options)]
            port, location = "22", f"sftp:root@127.0.0.1:{self.backups}"
        self._engines.enter_context(running_process([*host.enter, *command], os.environ, self.backups / "log"))
        until(lambda: f":{port} " in host.run("busybox", "netstat", "-ltn").stdout)
        return location


def a_compose_file(project: str = "shop", service: str = "db", **volume: Any) -> dict[str, Any]:
    database = {"image": IMAGE, "volumes": ["pg_data:/data", "/usr:/usr:ro"]}
    return {"name": project, "services": {service: database}, "volumes": {"pg_data": volume}}


def a_bundle(**spec: Any) -> dict[str, Any]:
    job = {"jobName": "db", "image": IMAGE, "container": {"volumes": {"/data": "pg_data", "/usr": "/usr:ro"}}}
    spec = {"volumes": ["pg_data"], "network": "private", "jobs": [job], **spec}
    return {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": "shop"}, "spec": spec}


@contextmanager
def a_database_site() -> Iterator[DatabaseSite]:
    """Yield a site without a server or nodes."""
    with tempfile.TemporaryDirectory(prefix="rmctl-") as directory, ExitStack() as engines:
        site = DatabaseSite(Path(directory), engines)
        try:
            yield site
        finally:
            site.end()


@cache
def image_archive(image: str = IMAGE, *, standalone: bool = False) -> bytes:
    """With `standalone`, the image can serve an existing cluster without the machine's /usr."""
    pgdata, volume = LAYOUTS[image]
    files = {
        **(_server_files() if standalone else {}),
        "bin/busybox": Path("/bin/busybox").read_bytes(),
        "etc/passwd": b"postgres:x:999:999::/tmp:/bin/sh\n",
        "start": START.encode(),
    }
    links = {"bin/sh": "busybox", "bin/sleep": "busybox", "lib": "usr/lib", "lib64": "usr/lib64"}
    layer = _archive(
        files,
        links,
        ("data", "cache", "tmp") if image == IMAGE else tuple(sorted({"tmp", "var/lib/postgresql", volume[1:]})),
    )
    environment = [f"PATH={postgres.programs()}:/usr/bin:/bin", f"PGDATA={pgdata}", "PGHOST=/tmp"]
    run = {"Env": environment, "Cmd": ["/bin/sh", "/start"], "User": "999:999", "Volumes": {volume: {}}}
    config = {
        "os": "linux",
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine],
        "config": run | {"StopSignal": "SIGINT"},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [f"docker.io/library/{image}"], "Layers": ["layer.tar"]}]
    documents = {"config.json": json.dumps(config).encode(), "manifest.json": json.dumps(manifest).encode()}
    return _archive({"layer.tar": layer, **documents}, {}, ())


def _server_files() -> dict[str, bytes]:
    programs = [Path(postgres.programs(), name) for name in ("postgres", "psql", "pg_isready")]
    libraries = re.findall(r"(/\S+) \(0x", subprocess.check_output(["ldd", *programs], text=True))
    zones = [*Path("/usr/share/postgresql").glob("*/timezonesets/Default"), Path("/usr/share/zoneinfo/UTC")]
    paths = (*programs, *map(Path, libraries), *zones, *Path(postgres.programs()).parent.glob("lib/plpgsql.so"))
    return {f"usr{str(path).removeprefix('/usr')}": path.read_bytes() for path in paths}


def _archive(files: dict[str, bytes], links: dict[str, str], directories: tuple[str, ...]) -> bytes:
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name in (*files, *links, *directories):
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(files.get(name, b"")), 0o755
            if name in links:
                entry.type, entry.linkname = tarfile.SYMTYPE, links[name]
            elif name in directories:
                entry.type, entry.mode, entry.uid, entry.gid = tarfile.DIRTYPE, 0o700, 999, 999
            tar.addfile(entry, io.BytesIO(files.get(name, b"")))
    return archive.getvalue()
