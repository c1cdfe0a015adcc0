"""`rmctl setup` installs, adopts and upgrades machines that have a real systemd, sshd and sudo."""

from __future__ import annotations

import compileall
import shutil
from collections.abc import Iterator

import pytest

from rmctl.cli.own_wheel import rebuild_wheel
from rmctl.resources.version import VERSION
from tests.architecture.release_table import RELEASES
from tests.compatibility.releases import unpack
from tests.support.lab import ROOT
from tests.support.setup_clients import WHEELS, install_client, offer_wheels, write_installation
from tests.support.setup_runs import (
    SETUP,
    SLEEPER,
    WEB,
    apply,
    background,
    deploy,
    interrupt,
    job_processes,
    node_field,
    on_hosts,
    only_in,
    running_release,
    service_processes,
    set_up,
    snapshot,
)
from tests.support.ssh_hosts import NUMBERS, PASSWORD, Site, a_site
from tests.support.waiting import until
from tests.support.wheel_files import wheel

pytestmark = [
    pytest.mark.needs("root", "ssh", "sshd", "sudo", "pip-wheel", "systemd-analyze", "dbus-daemon", "ip"),
    pytest.mark.timeout(900),
]
needs_edge = pytest.mark.needs("haproxy", "nginx", "curl", "pebble")
REQUEST = (
    "curl -ksm 20 -o /dev/null -w '%{http_code}\\n' --resolve app.example.com:443:203.0.113.1 https://app.example.com"
)
START_PEBBLE = """set -e
echo 203.0.113.1 app.example.com >>/etc/hosts
openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out cert -subj /CN=localhost -addext subjectAltName=DNS:localhost
echo '{"pebble": {"listenAddress": "127.0.0.1:14000", "httpPort": 80, "certificate": "cert", "privateKey": "key"}}' >ca
systemd-run --same-dir -E PEBBLE_VA_NOSLEEP=1 -E PEBBLE_WFE_NONCEREJECT=0 pebble -config ca
cat cert
"""
INSTALL_BY_HAND = f"""set -e
python3 -m venv --without-pip /opt/rmctl
/opt/rmctl/bin/python /srv/shared/pip/pip install -q --no-index /srv/shared/rmctl_fleet-*.whl {WHEELS}/libraries-*
ln -s /opt/rmctl/bin/rmctl /usr/local/bin/rmctl
useradd --system --home-dir /var/lib/rmctl --shell /usr/sbin/nologin rmctl
useradd --system --home-dir /var/lib/rmctl-agent-home --shell /usr/sbin/nologin rmctl-agent
cp -r /opt/rmctl/share/rmctl/systemd/* /etc/systemd/system/
systemctl daemon-reload
rmctl slurm-links /usr/local/bin
"""
BROKEN_MIGRATION = f"""from alembic import op
revision = "9999"
down_revision = "{RELEASES[-1].schema}"
def upgrade():
    op.execute("ALTER TABLE resources ADD COLUMN name TEXT")
"""
USE_BROKEN_MIGRATION = """
import pathlib, rmctl.store.db.schema as schema
schema._own_migrations = lambda: pathlib.Path("/srv/shared/migrations")
"""


@pytest.fixture
def site() -> Iterator[Site]:
    with a_site("a", "b") as started:
        offer_wheels(started)
        install_client(started)
        yield started


def test_install_repeat_and_resume_an_interrupted_upgrade(site: Site) -> None:
    assert "Next: rmctl get nodes" in set_up(site, "a root@b --yes").err
    assert node_field(site, "address") == ["10.77.0.1", "10.77.0.2"]
    deploy(site, SLEEPER | {"count": 2})
    before, jobs = snapshot(site), job_processes(site)

    assert set_up(site, "a root@b").out.count("unchanged") == 2
    assert snapshot(site) == before

    install_client(site, "# the next release")
    assert "no spec needs a change" in interrupt(site, "a root@b", after="server ready")
    assert "server: unchanged" in set_up(site, "a root@b --yes").out
    assert job_processes(site) == jobs
    assert running_release(site, "b", "agent") == running_release(site, "a", "server")
    assert "no backup yet" in site["laptop"].ok("ops", "rmctl doctor")
    assert site["a"].ok("root", "find /var/tmp /tmp -type f; stat -c %a /etc/rmctl/*") == "600\n600\n640\n"
    token = site["laptop"].ok("ops", "grep ^token .config/rmctl/config.toml").split('"')[1]
    records = site["a"].ok("root", "journalctl --output=verbose; cat /etc/rmctl/*")
    assert [secret for secret in (token, PASSWORD, "RM_JOIN_TOKEN") if secret in records] == []


@pytest.mark.night
def test_the_problems_of_all_hosts_are_reported_before_any_change(site: Site) -> None:
    site.add("c")
    site["b"].ok("root", "ip route add prohibit 10.77.0.1")
    site["c"].ok("root", "rm -f /usr/bin/python3* /usr/local/bin/python3")
    before = snapshot(site)
    errors = set_up(site, "a b c root@a --yes", code=3).err
    assert "b: cannot reach the server at 10.77.0.1:7444" in errors
    assert "c: Python 3.11 to 3.14 is not installed" in errors
    assert "root@a: it has the same machine ID as a" in errors
    assert "sudo has rejected the password" in site["laptop"].run("ops", f"{SETUP} a", "wrong\n").err
    assert "add --yes" in set_up(site, "a", code=2).err
    site["a"].ok("root", "echo 'ops ALL=(ALL) NOPASSWD: ALL' >>/etc/sudoers")
    assert "all addresses" in site["laptop"].ok("ops", f"{SETUP} a --dry-run --yes")
    assert snapshot(site) == before


@needs_edge
@pytest.mark.night
def test_empty_machines_serve_https_and_return_after_a_reboot(site: Site) -> None:
    site.add("c")
    set_up(site, "a b c --edge a --yes")
    serve_https(site)
    before = snapshot(site)
    set_up(site, "a b c --edge a")
    assert snapshot(site) == before

    for name in "abc":
        site.power_off(name)
    for name in "cba":
        site.boot(name)
    until(lambda: [site[name].run("root", "pgrep -fc 'http[.]server'").out for name in "abc"] == ["1\n"] * 3)
    until(lambda: site["laptop"].run("ops", REQUEST).out == "200\n")
    assert set_up(site, "a b c --edge a").out.count("unchanged") == 3


@needs_edge
@pytest.mark.night
def test_a_manual_installation_is_upgraded_under_requests_despite_two_interruptions(site: Site) -> None:
    site.add("c")
    install_by_hand(site, "0.4.0", "abc", "--agents 10.77.0.1:7444 --http 0.0.0.0:7443", "10.77.0.1:7444")
    site["a"].ok("root", "echo 80 >/proc/sys/net/ipv4/ip_unprivileged_port_start; rmctl label node/a edge=yes")
    serve_https(site, "a")
    deploy(site, SLEEPER | {"count": 3, "onDisconnect": "stop"}, "a")
    jobs, settings = job_processes(site), on_hosts(site, "cat /etc/rmctl/* /etc/systemd/system/*.d/*")

    with background(site, f"while :; do {REQUEST}; sleep 0.2; done >statuses"):
        interrupt(site, "a b c", after="rehearsed")
        interrupt(site, "a b c", after="node/a")
        set_up(site, "a b c --yes")

    statuses = site["laptop"].read("/home/ops/statuses").split()
    print(f"{len(statuses)} requests, jobs {jobs}")
    assert set(statuses) == {"200"}
    assert node_field(site, "agentVersion") == [VERSION] * 3
    assert job_processes(site) == jobs
    assert on_hosts(site, "cat /etc/rmctl/* /etc/systemd/system/*.d/*") == settings
    assert on_hosts(site, "readlink /usr/local/bin/sbatch") == ["/usr/local/bin/rmctl\n"] * 3


@pytest.mark.night
def test_a_loopback_server_with_members_and_an_added_package_is_adopted(site: Site) -> None:
    install_by_hand(site, "0.3.0", "a", "--agents a:7444 --http a:7443 --members ops", "a:7444")
    site["a"].ok("ops", "rmctl login && rmctl init bundle mine | rmctl apply -f -")
    (site.shared / "wheels/added-1-py3-none-any.whl").write_bytes(wheel("added", "1", {"added.py": ""}))
    site["a"].ok("root", f"/opt/rmctl/bin/python /srv/shared/pip/pip install --no-index {WHEELS}/added-*")
    errors = set_up(site, "a b --yes", code=3).err
    assert "a: the new release would lack added" in errors
    assert "b: the server has no address for other hosts' agents" in errors

    site["a"].ok("root", "echo added >/etc/rmctl/requirements.txt")
    tunnel = set_up(site, "a --yes").out.splitlines()[-1]
    site["laptop"].ok("ops", f"{tunnel} >/dev/null 2>&1")
    assert node_field(site, "agentVersion") == [VERSION]
    site["a"].ok("root", f"{running_release(site, 'a', 'server')}/bin/python -c 'import added'")


@pytest.mark.night
def test_a_renamed_host_is_restored_in_place_and_then_installed_anew(site: Site) -> None:
    set_up(site, "a --yes")
    deploy(site, SLEEPER)
    host = site["a"]
    job = host.ok("root", "pgrep -f '^sleep infinity'")
    assert "set RMCTL_SERVER=unix:/var/lib/rmctl/" in host.run("root", "env -u RMCTL_SERVER rmctl get nodes").err

    host.ok("root", "rmctl backup monday.db && systemctl stop rmctl-server rmctl-agent")
    host.ok("root", "hostname web1 && systemctl daemon-reload")
    host.ok("root", "rmctl restore monday.db --replace --data /var/lib/rmctl")
    host.ok("root", "systemctl start rmctl-server rmctl-agent && rmctl server status --wait")
    host.ok("root", "rmctl wait node/a && rmctl resume server && rmctl wait bundle/sleeper")
    assert host.ok("root", "pgrep -f '^sleep infinity'") == job

    host.ok("root", "rmctl delete bundle/sleeper --wait && systemctl stop rmctl-server rmctl-agent")
    host.ok("root", "rm -r /etc/rmctl /var/lib/rmctl /var/lib/rmctl-agent")
    set_up(site, "a --yes")
    assert site["laptop"].ok("ops", "rmctl get nodes -o name") == "node/web1\n"


@pytest.mark.night
def test_broken_releases_stop_no_job(site: Site) -> None:
    set_up(site, "a --yes")
    set_up(site, "a b --yes")
    deploy(site, SLEEPER | {"count": 2, "onDisconnect": "stop"})
    jobs, services, first = job_processes(site), service_processes(site), running_release(site, "a", "server")

    shutil.copytree(ROOT / "migrations", site.shared / "migrations")
    (site.shared / "migrations/versions/9999_broken.py").write_text(BROKEN_MIGRATION)
    install_client(site, only_in("server", USE_BROKEN_MIGRATION))
    assert "the rehearsal failed: the migration from schema" in set_up(site, "a --yes", code=1).err
    install_client(site, only_in("server", "import time; time.sleep(26)"))
    assert "after 40s (onDisconnect: stop)" in set_up(site, "a --yes", code=3).err
    assert service_processes(site) == services
    assert site["a"].ok("root", "find /var/tmp -type f") == ""

    install_client(site, only_in("server", "if '--config' in sys.argv: sys.exit('bad flag')"))
    assert f"it exited: bad flag. It is running {first} again" in set_up(site, "a --yes", code=1).err

    install_client(site, only_in("agent", "import os, signal; os.kill(os.getpid(), signal.SIGSTOP)"))
    assert "a: starting the agent failed: it was not ready within 20s" in set_up(site, "a b --yes", code=1).err
    assert running_release(site, "a", "agent") == first
    second = running_release(site, "a", "server")
    assert site["a"].ok("root", "readlink /usr/local/bin/rmctl") == f"{second}/bin/rmctl\n"
    assert service_processes(site)[1] == services[1]

    install_client(site, "# repaired")
    set_up(site, "a b --yes")
    assert job_processes(site) == jobs
    retained = set(site["a"].ok("root", "ls -d /opt/rmctl-releases/*").split())
    assert retained == {first, second, running_release(site, "a", "agent")}


def install_by_hand(site: Site, version: str, hosts: str, server_flags: str, address: str) -> None:
    source = shutil.copytree(unpack(version), site.shared / version, symlinks=True)
    source.chmod(0o755)
    compileall.compile_dir(source, quiet=2)
    old = rebuild_wheel(write_installation(site.shared / "old", source, f"/srv/shared/{version}", version))
    (site.shared / old.file_name).write_bytes(old.content)
    start = "mkdir -p /etc/rmctl && (umask 077; cat >/etc/rmctl/{0}.env) && systemctl enable --now rmctl-{0}"
    for name in hosts:
        site[name].ok("root", INSTALL_BY_HAND)
    site["a"].ok(
        "root", f"{start.format('server')} && rmctl server status --wait", f"RMCTL_SERVER_FLAGS={server_flags}"
    )
    for name in hosts:
        token = site["a"].ok("root", f"rmctl node token {name}")
        flags = f"--address 10.77.0.{NUMBERS[name]} --zone rack-1"
        site[name].ok(
            "root", start.format("agent"), f"RM_AGENTS={address}\nRM_JOIN_TOKEN={token}RMCTL_AGENT_FLAGS={flags}"
        )
    until(lambda: len(site["a"].ok("root", "rmctl get nodes -o name").split()) == len(hosts))


def serve_https(site: Site, client: str = "laptop") -> None:
    authority = {"directory": "https://localhost:14000/dir", "caCertificate": site["a"].ok("root", START_PEBBLE)}
    apply(site, client, "edge", "edge", {"nodes": "edge=yes", "acme": {"agreeToTerms": True, **authority}})
    deploy(site, WEB | {"routes": [{"host": "app.example.com"}]}, client)
    site["a"].ok("root", "rmctl wait route/app.example.com")
    until(lambda: site["laptop"].run("ops", REQUEST).out == "200\n")
