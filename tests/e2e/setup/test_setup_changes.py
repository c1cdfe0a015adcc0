"""`rmctl setup` changes, repairs, restores and shrinks a fleet, also when its input is bad or it is interrupted."""

from __future__ import annotations

import compileall
import shutil
from collections.abc import Iterator

import pytest

from rmctl.resources.version import VERSION
from tests.compatibility.releases import unpack
from tests.support.setup_clients import install_client, offer_wheels, write_installation
from tests.support.setup_runs import (
    SETUP,
    SLEEPER,
    deploy,
    interrupt,
    job_processes,
    node_field,
    running_release,
    set_up,
    snapshot,
)
from tests.support.ssh_hosts import Site, a_site
from tests.support.waiting import until

pytestmark = [
    pytest.mark.needs("root", "ssh", "sshd", "sudo", "pip-wheel", "systemd-analyze", "dbus-daemon", "ip"),
    pytest.mark.timeout(1200),
]
AWS = (
    'agents = ["0.0.0.0:7444"]\nagentAddress = "a:7444"\n[aws]\nregion = "r"\nprofile = "rmctl"\ncredentials = "keys"\n'
)
KEYS = "[rmctl]\naws_access_key_id = id\naws_secret_access_key = swordfish\n"
JOB = "pgrep -f '^sleep infinity'"
NOTE = "rmctl init resource-manager note && sed -i 's|path: .*|path: /var/lib/rmctl/one.txt|' note.yaml"
TEAM = """
from rmctl import Spec, resource_manager

@resource_manager("team", spec=Spec, plan=True)
def reconcile(ctx, team):
    for name in ("kept", "old"):
        ctx.own("bundle", name, {"jobs": [{"jobName": "web", "command": ["sleep", "infinity"], "env": {"V": "1"}}]})
    ctx.prune("bundle")
    return ctx.settled()
"""


@pytest.fixture
def site() -> Iterator[Site]:
    with a_site("a", "b") as started:
        offer_wheels(started)
        install_client(started)
        yield started


def configure(site: Site, settings: str, code: int = 0) -> str:
    site["laptop"].write("ops", "server.toml", settings)
    result = set_up(site, "a --config server.toml --yes", code)
    return result.out + result.err


def test_bad_settings_and_definitions_change_nothing(site: Site) -> None:
    laptop = site["laptop"]
    laptop.ok("ops", f"{NOTE} && echo 'effectWorkers = 4' >server.toml")
    laptop.ok("ops", "cd .rm/resource-managers && sed s/note/memo/ note.resource_manager.py >memo.py")
    advice = "memo.py is not loaded because of its name; rename it to memo.resource_manager.py"
    assert advice in set_up(site, "a --config server.toml --definitions .rm --yes").err
    assert f"{advice} in your .rm" in laptop.ok("ops", "rmctl doctor")
    laptop.ok("ops", "rmctl apply -f note.yaml --wait")
    before = snapshot(site)

    assert '"nope" is not one of' in configure(site, "placement.weights.nope = 1", code=3)
    laptop.ok("ops", "mkdir .rm/workflows && echo 'import absent' >.rm/workflows/build.workflow.py")
    assert "workflows/build.workflow.py: line 1" in set_up(site, "a --definitions . --yes", code=3).err
    laptop.ok("ops", "rm -r .rm/*/*")
    assert "lacks the kind note" in set_up(site, "a --definitions .rm --yes", code=3).err
    assert snapshot(site) == before


@pytest.mark.night
def test_new_definitions_can_be_planned_and_a_dry_run_loads_none(site: Site) -> None:
    laptop, file = site["laptop"], ".rm/resource-managers/team.resource_manager.py"
    laptop.ok("ops", "mkdir -p .rm/resource-managers")
    laptop.write("ops", file, TEAM)
    assert "needs a running server" in set_up(site, "a --definitions .rm --plan", code=1).err
    set_up(site, "a --definitions .rm --yes")
    laptop.write("ops", "team.yaml", "{apiVersion: rmctl/v1, kind: team, metadata: {name: t}, spec: {}}")
    laptop.ok("ops", "rmctl apply -f team.yaml --wait")
    before, jobs = snapshot(site), site["a"].ok("root", JOB)
    assert "The definitions are unchanged." in set_up(site, "a --definitions .rm --plan").out

    laptop.write("ops", file, TEAM.replace('"old"', '"new"').replace('"1"', '"2"'))
    planned = set_up(site, "a --definitions .rm --plan").out
    assert "bundle/kept would change (child of team/t)\nrestarts: kept/primary/web\n" in planned
    assert "bundle/new would be created (child of team/t)\n" in planned
    assert "bundle/old would be pruned\nstops: old/primary/web\n" in planned
    laptop.write("ops", file, TEAM.replace(", plan=True", ""))
    assert "does not preview any children of team/t" in set_up(site, "a --definitions .rm --plan").err
    laptop.write("ops", file, "import absent")
    failed = set_up(site, "a --definitions .rm --plan", code=1).err
    assert "team/t would fail: resource-managers/team.resource_manager.py: line 1" in failed
    assert "absent" not in set_up(site, "a --definitions .rm --dry-run").err
    assert "--plan requires --definitions" in set_up(site, "a --plan", code=2).err
    assert (snapshot(site), site["a"].ok("root", JOB)) == (before, jobs)


def set_up_release(site: Site, version: str) -> None:
    """Install a fleet and its jobs with a release's client."""
    source = shutil.copytree(unpack(version), site.shared / version, symlinks=True)
    source.chmod(0o755)
    compileall.compile_dir(source / "rmctl", quiet=2)
    shutil.rmtree(site.shared / "client")
    write_installation(site.shared / "client", source, f"/srv/shared/{version}", version)
    set_up(site, "a b --yes")
    deploy(site, SLEEPER | {"count": 2})


@pytest.mark.night
def test_a_fleet_from_below_the_floor_is_upgraded_only_as_a_whole(site: Site) -> None:
    set_up_release(site, "0.6.0")
    jobs = job_processes(site)
    shutil.rmtree(site.shared / "client")
    install_client(site)
    assert "upgrade it with `rmctl setup" in site["laptop"].run("ops", "rmctl get jobs").err
    refused = site["laptop"].run("ops", "rmctl setup root@a --yes")
    assert "behind the server: b; name them too" in refused.err

    set_up(site, "a b --yes")
    assert node_field(site, "agentVersion") == [VERSION] * 2
    assert job_processes(site) == jobs


@pytest.mark.night
@pytest.mark.needs("restic")
def test_a_fleet_from_the_previous_setup_keeps_its_jobs_and_its_effective_settings(site: Site) -> None:
    set_up_release(site, "0.5.0")
    jobs = job_processes(site)
    site["a"].write("root", "/etc/rmctl/own.toml", 'agents = ["0.0.0.0:7444"]')
    site["a"].write("root", "/etc/rmctl/server.toml", "never read")
    site["a"].ok("root", "sed -i 's|FLAGS=|&--config /etc/rmctl/own.toml |' /etc/rmctl/server.env")

    shutil.rmtree(site.shared / "client")
    install_client(site)
    set_up(site, "a b --yes")
    assert node_field(site, "agentVersion") == [VERSION] * 2
    overridden = "agents in /etc/rmctl/own.toml has no effect, because --agents overrides it"
    assert overridden in site["laptop"].ok("ops", "rmctl doctor")
    assert overridden in site["a"].ok("root", "journalctl -u rmctl-server")

    files = site["a"].ok("root", "cat /etc/rmctl/server.{env,toml}")
    assert "with its previous settings" in configure(site, 'http = ["0.0.0.0:22"]', code=1)
    assert site["a"].ok("root", "cat /etc/rmctl/server.{env,toml}") == files

    site["laptop"].write("ops", "keys", KEYS)
    backup = '[backup]\nto = "/srv/my backups"\npasswordFile = "keys"'
    output = configure(site, f'{AWS}endpoint = "http://127.0.0.1:9"\n{backup}')
    assert "swordfish" not in output
    assert "backups will fail" not in output
    assert "tls://0.0.0.0:7444" in site["laptop"].ok("ops", "rmctl server status")
    site["a"].ok("root", f"{running_release(site, 'a', 'server')}/bin/python -c 'import cloud_sdk'")
    assert site["a"].run("ops", "cat /etc/rmctl/files/aws.credentials").code == 1
    until(
        lambda: site["a"].run("root", "journalctl -o cat -g back").out,
        lambda log: "backed up the server" in log,
        timeout=300,
    )
    assert set_up(site, "a b").out.count("unchanged") == 2
    assert job_processes(site) == jobs


REPLACE_PYTHON = """
if [ -e /usr/local/bin/python3 ]; then  # the tests' Python is not Debian's
    mkdir /srv/python-next
    mount --bind /srv/python /srv/python-next
    umount --lazy /srv/python
    sed -i 's,/srv/python,&-next,' /usr/local/bin/python3
else
    cd /usr/bin; mv $(readlink python3) python-next; ln -sf python-next python3
fi
"""


@pytest.mark.night
def test_a_server_is_repaired_and_then_restored_from_a_file_despite_interruptions(site: Site) -> None:
    laptop = site["laptop"]
    set_up(site, "a b --yes")
    deploy(site, SLEEPER | {"count": 2})
    jobs = job_processes(site)
    site["a"].ok("root", REPLACE_PYTHON)
    site["a"].run("root", "systemctl restart rmctl-server rmctl-agent")
    assert "name them too: b" in set_up(site, "a --yes", code=3).err
    set_up(site, "a b --yes")

    site.add("c")
    laptop.ok("ops", "rmctl backup monday.db")
    restore = "c b --restore monday.db"
    refusal = "is answering at 10.77.0.1:7444; to replace it, run `rmctl backup FILE`"
    assert refusal in set_up(site, f"{restore} --yes", code=3).err
    site["a"].ok("root", "systemctl stop rmctl-server")
    interrupt(site, restore, after="read monday.db")
    interrupt(site, restore, after="server ready")
    assert "not connected: a" in set_up(site, f"{restore} --yes").err
    assert "uses a server that was restored later" in set_up(site, "a b --yes", code=3).err

    site["a"].ok("root", "systemctl disable rmctl-server")
    assert "Unheard" in laptop.ok("ops", "rmctl get node/a")
    assert "Next: rmctl resume server" in set_up(site, f"{restore} a --yes").err
    laptop.ok("ops", "rmctl resume server && rmctl wait bundle/sleeper node/a node/b && rmctl run -- true")
    assert [site[name].ok("root", JOB) for name in "ab"] == jobs
    assert "already has a database" in set_up(site, f"{restore} --yes", code=3).err


@pytest.mark.night
def test_a_backup_file_with_its_keys_restores_the_secrets_and_the_ca(site: Site) -> None:
    laptop = site["laptop"]
    set_up(site, "a --yes")
    laptop.ok("ops", "printf 'not a real word' | rmctl secret set shop word")
    site["a"].ok("root", "cd && rmctl backup monday.db && systemctl disable --now rmctl-server")
    laptop.ok("ops", "for file in monday.db monday.db.keys; do ssh root@a cat $file >$file; done")
    restored = set_up(site, "b a --restore monday.db --yes")
    assert "the backup lacks" not in restored.err
    assert "the backup has no CA" not in restored.err
    read = "cd /var/lib/rmctl && cat tls/ca.pem secrets/default/shop.json"
    assert site["b"].ok("root", read) == site["a"].ok("root", read)
    assert site["b"].run("root", "ls /var/lib/rmctl/unpacked/backup.db.keys").code != 0


@pytest.mark.night
@pytest.mark.needs("haproxy", "nginx", "keepalived")
def test_an_edge_node_is_removed_despite_interruptions_and_returns_as_an_owner_node(site: Site) -> None:
    laptop = site["laptop"]
    set_up(site, "a b --edge b --yes")
    laptop.ok("ops", "rmctl cordon a")
    deploy(site, SLEEPER | {"routes": [{"host": "app.example.com", "tls": False}]})
    errors = set_up(site, "--remove b --yes", code=3).err
    assert "job/sleeper/primary/sleeper cannot move" in errors
    assert "it is the only edge node" in errors
    assert "it has a server" in set_up(site, "--remove a --yes", code=3).err

    laptop.ok("ops", "rmctl uncordon a")
    set_up(site, "a --edge a --yes")
    site["b"].ok("root", "pgrep haproxy && touch /var/lib/rmctl-agent-home/result")
    site["b"].ok("root", "rmctl node address 203.0.113.100")
    interrupt(site, "--remove b", after="node/b drained")
    interrupt(site, "--remove b", after="node/b deleted")
    set_up(site, "--remove b --yes")
    assert laptop.ok("ops", "rmctl get nodes -o name") == "node/a\n"
    assert site["a"].ok("root", JOB)
    until(lambda: site["b"].run("root", "pgrep -au rmctl-agent").out, lambda processes: processes == "")
    assert site["b"].run("root", "pgrep -a keepalived").out == ""
    assert site["b"].ok("root", "find /opt /usr/local/bin /etc -name '*rmctl*'") == ""
    assert site["b"].path("/var/lib/rmctl-agent-home/result").exists()

    set_up(site, "a b --yes")
    assert "the agent will run as root" in set_up(site, "a b --members ops --yes").out
    assert site["a"].ok("ops", "rmctl login >&2 && srun sh -c 'id -un; hostname'").split() == ["ops", "b"]
    assert set_up(site, "a b").out.count("unchanged") == 2


@pytest.mark.night
def test_a_reinstalled_machine_joins_again_once_its_lost_node_has_been_removed_on_a_terminal(site: Site) -> None:
    laptop = site["laptop"]
    set_up(site, "root@a root@b --yes")
    site.reinstall("b")
    assert "run `rmctl setup --remove root@b`" in set_up(site, "root@a root@b --yes", code=3).err
    laptop.ok("ops", "rmctl wait node/b --for 'jsonpath={.status.phase}=lost' --timeout 300s", timeout=330)
    assert "in a terminal" in set_up(site, "--remove root@b --yes", code=3).err

    on_terminal = f"script -qec '{SETUP} --remove root@b --yes' /dev/null"
    assert "cancelled" in laptop.run("ops", on_terminal, "n\n").out
    assert "node/b deleted" in laptop.ok("ops", on_terminal, "y\n")
    assert "agent ready as node/b" in set_up(site, "root@a root@b --yes").out
