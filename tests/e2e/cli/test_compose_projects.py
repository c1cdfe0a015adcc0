"""Compose files end to end: the CLI, a server, agents, and Podman with real networks."""

from __future__ import annotations

import json
import re
import subprocess
import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.cli_runs import CliResult
from tests.support.container_nodes import (
    IMAGE,
    NETWORK_PROGRAMS,
    ContainerFleet,
    ContainerNode,
    a_container_fleet,
    a_container_node,
)
from tests.support.waiting import until

pytestmark = pytest.mark.needs(*NETWORK_PROGRAMS)
PORT = 18180
PASSWORD, NEW_PASSWORD, API_KEY = "correct-horse", "battery-staple", "key-from-a-file"
EXTERNAL_KEY = "key-from-the-server"
SHOP = """\
x-httpd: &httpd
  image: {image}
  init: true
services:
  db:
    <<: *httpd
    command: sh -c 'echo {db_page} >/dev/shm/index.html && exec httpd -f -h /dev/shm'
{db}
  web:
    <<: *httpd
    command: sh -c 'echo web >/dev/shm/index.html && exec httpd -f -h /dev/shm'
    ports: ["{port}:80"]
{web}
{rest}
"""


class Project:
    """A directory with a compose file, whose name becomes the bundle's."""

    def __init__(self, fleet: ContainerFleet, directory: Path) -> None:
        directory.mkdir()
        self.directory, self.name = directory, directory.name
        self._fleet = fleet

    def write(self, db: str = "", web: str = "", rest: str = "", *, db_page: str = "db", port: int = PORT) -> None:
        """Write a file in which `db` and `web` serve their names on port 80. The arguments add YAML to it."""
        db, web = (textwrap.indent(textwrap.dedent(text), "    ") for text in (db, web))
        text = SHOP.format(image=IMAGE, db=db, web=web, rest=rest, db_page=db_page, port=port)
        (self.directory / "compose.yaml").write_text(text)

    def rmctl(self, *args: str, stdin: str = "") -> CliResult:
        self._fleet.cwd = self.directory
        try:
            return self._fleet.rmctl(*args, stdin=stdin)
        finally:
            self._fleet.cwd = None

    def ok(self, *args: str, stdin: str = "") -> str:
        result = self.rmctl(*args, stdin=stdin)
        assert result.code == 0, result.out + result.err
        return result.out

    def apply(self, *flags: str) -> str:
        return self.ok("apply", "-f", "compose.yaml", "--wait", "--timeout", "90s", *flags)

    def delete(self) -> None:
        self.ok("delete", "-f", "compose.yaml", "--delete-volumes", "--wait")

    def shell(self, job: str, script: str) -> CliResult:
        return self.rmctl("exec", f"{self.name}/{job}", "--", "sh", "-c", script)

    def fetch(self, job: str, host: str) -> str:
        """Return the page that a job gets from a host, or else the client's error."""
        result = self.shell(job, f"timeout 3 wget -qO- {host}")
        return (result.out or result.err).strip()

    def address(self, job: str) -> str:
        return self.shell(job, "ip -o -4 address show eth0").out.split()[3].partition("/")[0]

    def statuses(self, field: str, role: str = "primary") -> dict[str, Any]:
        """Return a status field of each job in a replica."""
        jobs = json.loads(self.ok("get", "jobs", "-o", "json"))["items"]
        prefix = f"{self.name}.{role}."
        return {
            job["spec"]["jobName"]: job["status"].get(field)
            for job in jobs
            if job["metadata"]["name"].startswith(prefix)
        }

    def host(self) -> ContainerNode:
        """Return the node that runs all of the primary replica's jobs."""
        (name,) = set(self.statuses("node").values())
        return self._fleet.hosts[name]

    def assert_serving(self) -> None:
        host = self.host()
        assert (self.fetch("web", "db"), host.fetch(PORT)) == ("db", "web")
        assert "Connection refused" in host.fetch(80)


@pytest.fixture(scope="module")
def shared_fleet() -> Iterator[ContainerFleet]:
    """The node `spare` is cordoned, except in the tests that need two nodes."""
    with a_container_fleet() as fleet:
        for name in ("main", "spare"):
            fleet.agent(name, "--capacity", "2")
        yield fleet


@pytest.fixture
def fleet(shared_fleet: ContainerFleet) -> Iterator[ContainerFleet]:
    for command in (("uncordon", "main"), ("cordon", "spare")):
        assert shared_fleet.rmctl(*command).code == 0
    yield shared_fleet
    for bundle in shared_fleet.rmctl("get", "bundles", "-o", "name").out.split():
        assert shared_fleet.rmctl("delete", bundle, "--delete-volumes", "--wait").code == 0
    for host in shared_fleet.hosts.values():
        until(host.leftovers, lambda names: not names)


@pytest.fixture
def new_project(fleet: ContainerFleet, tmp_path: Path) -> Callable[[str], Project]:
    return lambda name: Project(fleet, tmp_path / name)


@pytest.fixture
def shop(new_project: Callable[[str], Project]) -> Project:
    return new_project("shop")


def test_services_reach_each_other_by_name_and_only_declared_ports_are_published(shop: Project) -> None:
    shop.write()
    shop.apply()
    shop.assert_serving()

    instances = shop.statuses("instanceId")
    assert "unchanged" in shop.apply()
    assert shop.statuses("instanceId") == instances


@pytest.mark.night
def test_a_killed_service_returns_at_its_address_across_an_agent_restart(fleet: ContainerFleet, shop: Project) -> None:
    shop.write()
    shop.apply()
    before, address = shop.statuses("instanceId"), shop.address("db")

    shop.host().podman("kill", before["db"])
    fleet.kill_agent("main")
    fleet.restart_agent("main", "--capacity", "2")
    after = until(lambda: shop.statuses("instanceId"), lambda instances: instances["db"] not in (None, before["db"]))
    shop.ok("wait", "job/shop/primary/db")

    assert (shop.address("db"), after["web"]) == (address, before["web"])
    shop.assert_serving()


def test_projects_share_only_published_ports_and_leave_nothing_behind(
    shop: Project, new_project: Callable[[str], Project]
) -> None:
    copy = new_project("shop2")
    shop.write(db="volumes: [data:/data]", rest="volumes: {data: }")
    copy.write(db="volumes: [data:/data]", rest="volumes: {data: }", db_page="db of shop2", port=PORT + 1)
    shop.apply()
    copy.apply()
    host, address = shop.host(), shop.address("db")
    assert (len(host.networks()), len(host.volumes())) == (2, 2)
    assert (shop.fetch("web", "db"), copy.fetch("web", "db")) == ("db", "db of shop2")
    assert [project.shell("web", f"nc -w 1 {address} 80 </dev/null").code for project in (shop, copy)] == [0, 1]
    until(lambda: copy.fetch("db", f"{host.address}:{PORT}"), lambda page: page == "web")
    assert copy.shell("db", f"nc -w 1 {shop.address('web')} 80 </dev/null").code == 1

    shop.delete()
    copy.delete()
    until(host.leftovers, lambda names: not names)


@pytest.mark.night
@pytest.mark.parametrize("backend", ["netavark", "cni"])
def test_a_published_port_stays_reachable_when_its_network_comes_up_again(tmp_path: Path, backend: str) -> None:
    with a_container_node(backend=backend) as host, a_container_fleet() as fleet:
        fleet.agent("main", "--capacity", "2", host=host)
        data, blog = Project(fleet, tmp_path / "data"), Project(fleet, tmp_path / "blog")
        data.write(db=f'ports: ["127.0.0.1:{PORT + 2}:80"]')
        blog.write(db='extra_hosts: ["host.docker.internal:host-gateway"]', port=PORT + 1)
        blog.apply()
        for _ in range(2):
            data.apply()
            until(lambda: blog.fetch("db", f"host.docker.internal:{PORT}"), lambda page: page == "web")
            targets = (f"{data.address('web')} 80", f"{data.address('db')} 80", f"{host.address} {PORT + 2}")
            assert [blog.shell("db", f"nc -w 1 {target} </dev/null").code for target in targets] == [1, 1, 1]
            data.delete()
        assert host.run("iptables-save").stdout.count("--ctstate DNAT") == 1


def test_a_volume_passes_data_between_services_and_is_only_deleted_on_request(shop: Project) -> None:
    init = f"  init: {{image: '{IMAGE}', command: sh -c 'echo x >/data/x', volumes: [data:/data]}}"
    web = """
        volumes: [data:/data:ro]
        depends_on: {init: {condition: service_completed_successfully}}
    """
    shop.write(web=web, rest=f"{init}\nvolumes: {{data: }}")
    shop.apply()
    written = shop.shell("web", "cat /data/x; touch /data/y")
    assert (written.out, written.code, "Read-only file system" in written.err) == ("x\n", 1, True)

    shop.write()
    assert "mounts volume/shop/primary/data any more; its data is kept" in shop.rmctl("apply", "-f", "compose.yaml").err
    shop.write(web="volumes: [data:/data]", rest="volumes: {data: }")
    shop.apply()
    assert shop.shell("web", "cat /data/x").out == "x\n"
    host = shop.host()
    shop.ok("delete", "-f", "compose.yaml", "--delete-volumes", "--wait")
    until(host.volumes, lambda names: not names)


def test_passwords_reach_only_their_service_and_a_new_one_restarts_it(fleet: ContainerFleet, shop: Project) -> None:
    (shop.directory / ".env").write_text(f"DB_PASSWORD={PASSWORD}\n")
    (shop.directory / "api-key.txt").write_text(API_KEY)
    db = """
        environment: {DB_PASSWORD: "${DB_PASSWORD}"}
        secrets: [api_key]
    """
    shop.write(db=db, rest="secrets: {api_key: {file: ./api-key.txt}}", db_page="${DB_PASSWORD}")

    def assert_db_sees(password: str) -> None:
        """Compare inside the container, because `exec` masks secrets in its output."""
        seen = "$DB_PASSWORD $(cat /dev/shm/index.html /run/secrets/api_key | xargs)"
        script = f'test "{seen}" = "{password} {password} {API_KEY}"'
        assert shop.rmctl("exec", "-i", "shop/db", "--", "sh", stdin=script).code == 0

    printed = shop.apply()
    printed += shop.ok("convert", "compose.yaml") + shop.ok("get", "bundle/shop", "-o", "yaml")
    printed += shop.ok("get", "jobs", "-o", "yaml")
    files = [path for path in fleet.directory.rglob("*") if path.is_file()]
    for value in (PASSWORD, API_KEY):
        assert value not in printed
        holders = [path for path in files if value.encode() in path.read_bytes()]
        assert holders == [fleet.directory / "secrets/default/shop-compose.json"]
    assert_db_sees(PASSWORD)

    before = shop.statuses("instanceId")
    (shop.directory / ".env").write_text(f"DB_PASSWORD={NEW_PASSWORD}\n")
    shop.apply()
    after = shop.statuses("instanceId")
    assert [job for job in after if after[job] != before[job]] == ["db"]
    assert_db_sees(NEW_PASSWORD)


@pytest.mark.night
def test_a_service_reads_an_external_secret(shop: Project) -> None:
    assert shop.rmctl("secret", "set", "api-key", "value", stdin=EXTERNAL_KEY).code == 0
    shop.write(db="secrets: [api_key]", rest="secrets: {api_key: {external: true}}")
    shop.apply()
    script = f'test "$(cat /run/secrets/api_key)" = "{EXTERNAL_KEY}"'
    assert shop.rmctl("exec", "-i", "shop/db", "--", "sh", stdin=script).code == 0


@pytest.mark.night
def test_container_options_take_effect(shop: Project) -> None:
    shop.write(db="shm_size: 128m\nread_only: true\nsysctls: {net.core.somaxconn: 777}")
    shop.apply()
    result = shop.shell("db", "df -m /dev/shm | awk 'NR == 2 {print $2}'; cat /proc/sys/net/core/somaxconn; touch /x")
    assert (result.out.split(), result.code, "Read-only file system" in result.err) == (["128", "777"], 1, True)


@pytest.mark.night
def test_limits_on_cpus_and_processes_reach_the_kernel_and_the_plan(shop: Project) -> None:
    shop.write()
    shop.apply()
    shop.write(db="deploy: {resources: {limits: {cpus: '0.5', pids: 20}}}", web="cpus: 64\npids_limit: -1")
    assert shop.ok("plan", "-f", "compose.yaml").count("restart") >= 2
    shop.apply()
    script = "cd /sys/fs/cgroup; cat cpu.max pids.max cpu/cpu.cfs_quota_us cpu/cpu.cfs_period_us pids/pids.max"
    limits = [shop.shell(job, script).out.split() for job in ("db", "web")]
    assert limits == [["50000", "100000", "20"], ["6400000", "100000", "max"]]


@pytest.mark.night
def test_an_added_capability_needs_the_agents_permission(fleet: ContainerFleet, shop: Project) -> None:
    shop.write(db="cap_add: [NET_ADMIN]")
    plan = shop.rmctl("plan", "-f", "compose.yaml")
    assert (plan.code, "--allow NET_ADMIN" in plan.out) == (6, True), plan.out + plan.err

    fleet.kill_agent("main")
    fleet.restart_agent("main", "--capacity", "2", "--allow", "NET_ADMIN")
    try:
        shop.apply()
        codes = [shop.shell(job, "ip link set eth0 mtu 1400").code for job in ("db", "web")]
        assert codes == [0, 2]
    finally:
        fleet.kill_agent("main")
        fleet.restart_agent("main", "--capacity", "2")


@pytest.mark.night
def test_a_device_works_with_the_file_from_its_warning(fleet: ContainerFleet, shop: Project) -> None:
    fuse = "devices: [/dev/fuse]"
    shop.write(db=fuse)
    (devices,) = re.findall("`(.*?)`", shop.rmctl("validate", "-f", "compose.yaml").err)
    (file := shop.directory / "devices.json").write_text(devices)
    fleet.kill_agent("main")
    fleet.restart_agent("main", "--capacity", "2", "--add-devices", str(file))
    try:
        shop.write(db=f"{fuse}\ncpus: 0.5")
        shop.apply()
        assert [shop.shell(job, "test -c /dev/fuse").code for job in ("db", "web")] == [0, 1]
        assert "50000" in shop.shell("db", "cd /sys/fs/cgroup; cat cpu.max cpu/cpu.cfs_quota_us").out

        shop.write(db=f"{fuse}\ncpus: 0.5", web=fuse)
        shop.apply()
        assert shop.shell("web", "test -c /dev/fuse").code == 0

        shop.write(db="x-rmctl: {container: {capAdd: [NET_ADMIN]}}")
        plan = shop.rmctl("plan", "-f", "compose.yaml")
        assert (plan.code, "--allow NET_ADMIN" in plan.out) == (6, True), plan.out + plan.err
    finally:
        fleet.kill_agent("main")
        fleet.restart_agent("main", "--capacity", "2")


@pytest.mark.night
def test_a_drain_moves_a_project_unless_it_has_data(fleet: ContainerFleet, shop: Project) -> None:
    shop.write()
    shop.apply()
    shop.ok("uncordon", "spare")
    shop.ok("drain", "main")
    shop.ok("wait", "bundle/shop")
    assert shop.host() is fleet.hosts["spare"]
    assert fleet.hosts["main"].podman("ps", "--filter=label=rmctl.job", "--quiet") == ""
    shop.assert_serving()

    shop.ok("uncordon", "main")
    shop.write(db="volumes: [data:/data]", rest="volumes: {data: }")
    shop.apply()
    instances = shop.statuses("instanceId")
    drain = shop.rmctl("drain", "spare", "--timeout", "3s")
    shop.ok("uncordon", "spare")
    assert (drain.code, shop.statuses("instanceId")) == (8, instances), drain.out + drain.err
    assert "volume" in drain.out + drain.err
    shop.assert_serving()


@pytest.mark.night
def test_a_scaled_service_shares_its_node_and_a_backup_replica_has_its_own_network(fleet, shop: Project) -> None:
    shop.write(db="deploy: {replicas: 2}", db_page="member $$RM_MEMBER")
    shop.ok("uncordon", "spare")
    shop.apply()
    assert (sorted(shop.statuses("node")), len(shop.host().networks())) == (["db", "db-2", "web"], 1)
    assert shop.fetch("web", "db-2") == "member 2"
    assert shop.fetch("web", "db") in ("member 1", "member 2")

    bundle = shop.ok("convert", "compose.yaml").replace("\nspec:\n", "\nspec:\n  resiliencePolicy: {}\n")
    shop.ok("apply", "-f", "-", "--wait", "--timeout", "90s", stdin=bundle)
    assert {*shop.statuses("node").values(), *shop.statuses("node", "backup").values()} == {"main", "spare"}
    assert [len(host.networks()) for host in fleet.hosts.values()] == [1, 1]


def test_a_service_can_use_its_database_while_both_are_stopped(shop: Project) -> None:
    """`worker` sorts after `db`, so it is not stopped first by accident."""
    worker = f"""\
  worker:
    image: {IMAGE}
    depends_on: [db]
    command: sh -c 'trap "sleep 2; echo last request to $$(timeout 3 wget -qO- db); exit" TERM; sleep 1000 & wait'
"""
    shop.write(rest=worker)
    shop.apply()
    shop.ok("stop", "shop", "--now")
    until(lambda: set(shop.statuses("phase").values()), lambda phases: phases == {"dormant"})
    assert "last request to db" in shop.ok("logs", "shop/worker")


def test_an_unhealthy_service_keeps_running_and_keeps_no_other_down(shop: Project) -> None:
    check = "healthcheck: {test: test -e /up, interval: 1s, retries: 1}\nx-rmctl: {readiness: {graceSeconds: 2}}"
    failing = f"  bucket: {{image: '{IMAGE}', command: 'false', restart: 'no'}}"
    shop.write(db=check, web="depends_on: [db, bucket]", rest=failing)
    shop.ok("apply", "-f", "compose.yaml")
    until(lambda: shop.statuses("readyAt"), lambda times: times.get("web"))
    until(lambda: shop.statuses("startup")["db"], lambda startup: startup["state"] == "overdue")
    assert shop.fetch("web", "db") == "db"

    shop.shell("db", "touch /up")
    shop.ok("wait", "job/shop/primary/db")
    assert shop.statuses("attempt")["db"] == 1


@pytest.mark.night
def test_a_copied_directory_becomes_a_volume_with_the_steps_from_its_warning(shop: Project) -> None:
    (shop.directory / "data").mkdir()
    (shop.directory / "data/rows").write_text("old\n")
    shop.write(db="volumes: ['./data:/data']")
    warnings = shop.rmctl("apply", "-f", "compose.yaml", "--wait").err
    assert warnings.count("warning") == 1
    ((pack, fill),) = re.findall(r"`(tar .*?) \| rmctl (.*?)`", warnings)
    shop.ok(*fill.split(), stdin=subprocess.check_output(pack.split(), cwd=shop.directory, text=True))
    shop.write(db="volumes: ['data:/data']", rest="volumes: {data: }")
    shop.apply()
    assert shop.shell("db", "echo new >>/data/rows && cat /data/rows").out == "old\nnew\n"
