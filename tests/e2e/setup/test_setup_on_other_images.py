"""`rmctl setup` and the boot script on images whose Python is too old, with the real dnf and uv."""

from __future__ import annotations

import gzip
import sys
from collections.abc import Iterator

import pytest

from rmctl.controllers.cloud import boot_script
from rmctl.resources.distributions import MANAGED_PYTHON
from tests.support.server_images import become_rpm_image, become_ubuntu_22
from tests.support.setup_clients import install_client, offer_wheels
from tests.support.setup_runs import SETUP, SLEEPER, deploy, set_up, snapshot
from tests.support.ssh_hosts import PASSWORD, Site, a_site
from tests.support.waiting import until

pytestmark = [
    pytest.mark.needs("root", "ssh", "sshd", "sudo", "pip-wheel", "systemd-analyze", "dbus-daemon", "ip"),
    pytest.mark.night,
    pytest.mark.skipif(sys.version_info[:2] != (3, 11), reason="the stand-in interpreters are Debian's 3.11"),
    pytest.mark.timeout(900),
]
needs_rpm = pytest.mark.needs(
    "dnf", "rpmbuild", "createrepo_c", "curl", "haproxy", "nginx", "podman", "restic", "rsync"
)
LIST_PACKAGES = "rpm -qa --qf '%{NAME}\\n' | grep -vx shell | sort | xargs"
ENGINE_VERSION = "runuser -u rmctl-agent -- curl -sf --unix-socket /run/docker.sock http://engine/version"
INTERPRETER = "readlink -f /opt/rmctl/bin/python"
USE_VFS = """mkdir -p /etc/containers
printf '[storage]\\ndriver="vfs"\\nrunroot="/run/c"\\ngraphroot="/var/lib/c"\\n' >/etc/containers/storage.conf"""


@pytest.fixture
def site() -> Iterator[Site]:
    with a_site("a", "b") as started:
        offer_wheels(started)
        install_client(started)
        yield started


@needs_rpm
def test_dnf_hosts_get_python_the_proxies_and_podman(site: Site) -> None:
    for name, image in (("a", "Rocky Linux 9"), ("b", "Oracle Linux 9")):
        become_rpm_image(site, name, image)
        site[name].ok("root", USE_VFS)
    arguments = "a root@b --edge a --docker"
    assert "dnf: python3.12" in set_up(site, f"{arguments} --dry-run").out
    assert "nothing was changed, because there is no terminal" in set_up(site, arguments, code=2).err
    assert [site[name].ok("root", LIST_PACKAGES) for name in "ab"] == ["\n", "\n"]

    plan = set_up(site, f"{arguments} --yes").out
    assert "On a, root@b, restic comes from the EPEL repository" in plan
    assert [site[name].ok("root", LIST_PACKAGES) for name in "ab"] == [
        "epel-release haproxy nginx nginx-mod-stream podman python3.12 restic rsync\n",
        "oracle-epel-release-el9 podman python3.12 restic rsync\n",
    ]
    assert site["a"].read("/var/log/relabeled") == f"-R {site['a'].ok('root', 'readlink /opt/rmctl')}"
    engines = "rmctl get nodes -l rmctl/driver.container -o name"
    until(lambda: site["laptop"].ok("ops", engines), lambda nodes: nodes == "node/a\nnode/b\n")
    assert site["b"].run("ops", "curl --unix-socket /run/docker.sock http://engine/version").code == 7
    before = snapshot(site)
    assert set_up(site, arguments).out.count("unchanged") == 2
    assert snapshot(site) == before

    site.power_off("b")
    site.boot("b")
    until(lambda: "Podman" in site["b"].run("root", ENGINE_VERSION).out)
    set_up(site, "--remove root@b --yes")
    assert site["b"].ok("root", "find /opt /usr/local/bin /etc -name '*rmctl*'") == ""


@needs_rpm
def test_python_is_installed_only_with_consent_and_the_plan_asks_again(site: Site) -> None:
    become_rpm_image(site, "a", "Amazon Linux 2023")
    in_terminal = f"script -qec '{SETUP} root@a' /dev/null"
    assert "cancelled; nothing was changed" in site["laptop"].run("ops", in_terminal, "n\n").out
    assert site["a"].ok("root", LIST_PACKAGES) == "\n"
    assert "cancelled; only Python was installed" in site["laptop"].run("ops", in_terminal, "y\nn\n", 600).out
    assert site["a"].ok("root", f"{LIST_PACKAGES}; ls /opt") == "python3.12\n"


def test_ubuntu_22_gets_uvs_python_and_keeps_it(site: Site) -> None:
    become_ubuntu_22(site, "a")
    assert "with --wheels setup downloads none" in set_up(site, "a --yes", code=3).err
    with_index = site["laptop"].ok("ops", "rmctl setup a --dry-run", f"{PASSWORD}\n")
    assert "apt will not update it" in with_index
    assert site["a"].ok("root", "ls /opt") == ""

    mirrored = site.shared / "mirror/python.tar.gz"
    genuine = mirrored.read_bytes()
    mirrored.write_bytes(gzip.compress(gzip.decompress(genuine), 0))
    site["a"].ok("root", "ln -s /bin/true /usr/local/bin/sleep")  # between the attempts
    failed = site["laptop"].run("ops", "rmctl setup a --yes", f"{PASSWORD}\n", timeout=600)
    assert failed.code == 1
    assert "a: installing Python failed" in failed.err
    assert "Hash mismatch" in failed.err
    site["a"].ok("root", "rm /usr/local/bin/sleep")
    mirrored.write_bytes(genuine)

    site["laptop"].ok("ops", "rmctl setup a --yes", f"{PASSWORD}\n", timeout=600)
    deploy(site, SLEEPER)
    interpreter = site["a"].ok("root", INTERPRETER)
    assert interpreter.startswith(f"{MANAGED_PYTHON}/")
    assert site["a"].ok("root", "ls /opt").split() == ["rmctl", "rmctl-python", "rmctl-releases"]

    site["a"].ok("root", "ln -sf /usr/lib/hidden/python3.11 /usr/bin/python3")  # as after a release upgrade
    assert "unchanged" in set_up(site, "a").out
    install_client(site, "# the next release")
    assert "no spec needs a change" in set_up(site, "a --yes").out
    assert site["a"].ok("root", INTERPRETER) == interpreter


def test_a_closed_port_is_reported_with_the_command_that_opens_it(site: Site) -> None:
    site["a"].ok("root", "systemd-run --unit firewalld sleep infinity")
    site["b"].ok("root", "ip route add prohibit 10.77.0.1")
    assert "on a, run `firewall-cmd --add-port=7444/tcp`" in set_up(site, "a b --yes", code=3).err


@needs_rpm
def test_the_boot_scripts_steps_prepare_the_same_images(site: Site) -> None:
    become_ubuntu_22(site, "a")
    become_rpm_image(site, "b", "Rocky Linux 9")
    start = f"set -eu; settings=none{boot_script.PRELUDE}{boot_script.PREPARE}"
    assert site["a"].ok("root", "sh", f"{start}echo $python", 600).splitlines()[-1].startswith(MANAGED_PYTHON)
    site["b"].ok("root", f"{USE_VFS}; useradd rmctl-agent")
    assert site["b"].ok("root", "sh", f"{start}{boot_script.ENGINE}echo $python", 600).endswith("python3.12\n")
    assert "Podman" in site["b"].ok("root", ENGINE_VERSION)
    assert site["b"].ok("root", LIST_PACKAGES) == "epel-release podman python3.12 restic rsync\n"
