"""What `rmctl setup` installs and advises on each distribution."""

from __future__ import annotations

import platform
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from rmctl.cli.setup.checks import list_problems
from rmctl.cli.setup.connection import BareHost, login_script, parse_bare_host
from rmctl.cli.setup.host.system import STEP_PRELUDE, SYSTEM_PATH
from rmctl.cli.setup.inputs import BackupSource
from rmctl.cli.setup.interpreters import MANAGED, NoOffer, choose_python
from rmctl.cli.setup.summary import describe_plan
from rmctl.cli.setup.wheels import list_missing_wheels
from rmctl.resources.distributions import (
    INSTALL_ENGINE,
    LIST_IDS,
    UV,
    UV_HASHES,
    advise_installing,
    list_ids,
)
from tests.architecture.tree import ROOT
from tests.support.server_images import OS_RELEASES
from tests.support.setup_plans import AGENT, empty, installing, upgrading

ROCKY = ("rocky", "rocky9", "rhel", "centos", "fedora")
UBUNTU = ("apt", "ubuntu", "ubuntu22", "debian")
APT = "apt: haproxy, nginx, libnginx-mod-stream, Docker, nftables, restic, rsync"
DNF = "dnf: haproxy, nginx, nginx-mod-stream"
PACKAGES = {
    "Oracle": f"{DNF}, Podman, nftables, oracle-epel-release-el9, restic, rsync",
    "Amazon": f"{DNF}, Docker, nftables, rsync",
    **dict.fromkeys(("Rocky", "AlmaLinux"), f"{DNF}, Podman, nftables, epel-release, restic, rsync"),
    **dict.fromkeys(("Debian", "Ubuntu"), APT),
}


def write_program(path: Path, script: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)


def test_wheels_are_required_only_for_linux() -> None:
    markers = ("== 'win32'", "== 'emscripten'", "!= 'emscripten'", "== 'linux'")
    lock = "".join(f"{name}==1 ; sys_platform {marker}\n" for name, marker in zip("abcd", markers, strict=True))
    assert list_missing_wheels(lock, ["pip-1-py3-none-any.whl"], empty("a").python) == ["c==1", "d==1"]


def test_only_a_server_that_lacks_the_systems_cas_gets_them() -> None:
    hosts = [empty(name, lacks_ca_certificates=True) for name in "ab"]
    assert [host.release_packages for host in installing(*hosts).hosts] == [("ca-certificates",), ()]
    assert "apt: ca-certificates" in describe_plan(installing(*hosts))[1]
    assert installing(empty("a")).head.release_packages == ()
    assert installing(*hosts, wheel_files=()).head.release_packages == ()


@pytest.mark.parametrize("image", OS_RELEASES)
def test_the_plan_shows_what_the_steps_install(image: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    expected = PACKAGES[image.split(maxsplit=1)[0]]
    (release := tmp_path / "os-release").write_text(OS_RELEASES[image])
    write_program(tmp_path / ("apt-get" if expected == APT else "dnf"), f'echo "$@" >>{tmp_path}/calls')
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(platform, "_os_release_candidates", (release,))
    monkeypatch.setattr(platform, "_os_release_cache", None)
    script = f"{STEP_PRELUDE}\n{INSTALL_ENGINE}\n{LIST_IDS}".replace("/etc/os-release", str(release))

    assert tuple(subprocess.check_output(["/bin/sh", "-euc", script], text=True).split()) == list_ids()
    plan = installing(empty("a", distribution_ids=list_ids()), edges=("a",), docker=True)
    assert list_problems(plan) == []
    assert f"; {expected};" in describe_plan(plan)[1]
    installed = " ".join(re.findall("install (?!.*install)(.*)", (tmp_path / "calls").read_text())).split()
    tools = {name for name in installed if not re.match("docker|apparmor|podman|--", name)}
    assert tools == set(expected.split(", ")[4:])
    assert ("podman" in installed) == ("Podman" in expected)
    assert ("EPEL repository" in "".join(describe_plan(plan))) == ("epel" in expected)


def test_a_dnf_host_keeps_its_docker() -> None:
    host = installing(
        empty("a", distribution_ids=ROCKY, programs=("dockerd", "nft", "restic", "rsync")), docker=True
    ).head
    assert (host.engine, host.packages) == ("Docker", ())


def test_a_node_whose_distribution_has_podman_gets_its_socket() -> None:
    agent = replace(AGENT, is_adopted=False)
    host = upgrading(b={"distribution_ids": ROCKY, "programs": ("podman",), "agent": agent}, docker=True).hosts[1]
    assert (host.packages, host.starts_engine) == (("nftables", "epel-release", "restic", "rsync"), True)


def test_a_new_engine_is_started_even_for_an_adopted_agent() -> None:
    host = upgrading(b={"distribution_ids": ROCKY}, docker=True).hosts[1]
    assert (host.starts_engine, host.grants_docker) == (True, False)


def test_backups_are_refused_where_restic_has_no_package() -> None:
    plan = installing(empty("a", distribution_ids=("amzn",)), restore=BackupSource("s3:backups"))
    assert [problem.partition(",")[0] for problem in list_problems(plan)] == ["a: backups need restic"]


def test_firewalld_is_left_to_the_user() -> None:
    plan = installing(empty("a", has_firewalld=True), empty("b", has_firewalld=True), edges=("b",))
    assert re.findall("running on (.).*`(.*)`", "\n".join(describe_plan(plan))) == [
        ("a", "firewall-cmd --add-port=7443/tcp --add-port=7444/tcp"),
        ("b", "firewall-cmd --add-port=80/tcp --add-port=443/tcp"),
    ]


@pytest.mark.parametrize(("version", "problems"), [(247, 1), (249, 0)])
def test_an_owner_node_needs_systemd_249(version: int, problems: int) -> None:
    assert len(list_problems(installing(empty("a", systemd_version=version), members="lab"))) == problems


@pytest.mark.parametrize(
    ("ids", "program", "advice"),
    [
        (UBUNTU, "nginx", "run `apt install nginx libnginx-mod-stream`"),
        (ROCKY, "keepalived", "run `dnf install keepalived`"),
        (ROCKY, "restic", "run `dnf install epel-release`, and then `dnf install restic`"),
        (("amzn",), "restic", "install it from its project's own releases"),
        (("suse",), "haproxy", "install its package"),
    ],
)
def test_advice_fits_the_distribution(ids: tuple[str, ...], program: str, advice: str) -> None:
    assert advise_installing(program, ids) == advice


def test_uv_provides_python_only_where_the_distribution_cannot() -> None:
    assert choose_python(BareHost(UBUNTU, True, 249), has_index=True) == MANAGED
    assert choose_python(BareHost(UBUNTU, False, 255), has_index=True)[0].startswith("apt: ca-certificates, python3,")
    assert choose_python(BareHost(ROCKY, True, 252), has_index=False)[0] == "dnf: python3.12"


@pytest.mark.parametrize(
    ("host", "reason"),
    [
        (BareHost(UBUNTU, True, 249), "with --wheels setup downloads none"),
        (BareHost(ROCKY, True, 239), "systemd 239 is too old"),
        (BareHost(ROCKY, True, None), "systemd is not running"),
        (BareHost(("suse",), True, 254), "does not know this distribution"),
    ],
)
def test_no_python_is_offered_in_vain(host: BareHost, reason: str) -> None:
    offer = choose_python(host, has_index=False)
    assert isinstance(offer, NoOffer)
    assert reason in offer.problem


def log_in(root: Path, pythons: dict[str, str], installed: str = "", *, accepts_prerelease: bool = False) -> str:
    """Return the interpreter that the login script starts. `pythons` has the `sys.version_info` of each."""
    for name, version in pythons.items():
        check = f'exec {sys.executable} -ISc "import sys; sys.version_info = {version}; $3"'
        write_program(root / name, f'[ "$1" = -IS ] && {check}\necho {name}')
    write_program(root / "bin/id", "echo 0")
    (root / "bin/readlink").symlink_to("/usr/bin/readlink")
    if installed:
        write_program(root / "release/rmctl", "")
        (root / "release/python").symlink_to(root / installed)
        (root / "rmctl").symlink_to("release/rmctl")
    script = login_script(accepts_prerelease=accepts_prerelease).replace(SYSTEM_PATH, f"{root}/bin")
    script = script.replace("/usr/local/bin", str(root)).replace("/opt/rmctl-python", f"{root}/uv")
    return subprocess.run(["/bin/sh", "-c", script], capture_output=True, text=True, check=False).stdout.strip()


JAMMY = {"bin/python3": "(3, 10, 12, 'final')", "bin/python3.11": "(3, 11, 0, 'candidate')"}
FROM_UV = {"uv/cpython/bin/python3": "(3, 12, 9, 'final')"}


def test_a_release_candidate_does_not_count_on_a_new_host(tmp_path: Path) -> None:
    assert parse_bare_host(log_in(tmp_path / "bare", JAMMY)).has_python3
    assert log_in(tmp_path / "managed", JAMMY | FROM_UV) == "uv/cpython/bin/python3"
    assert log_in(tmp_path / "offline", JAMMY, accepts_prerelease=True) == "bin/python3.11"


@pytest.mark.parametrize("installed", ["bin/python3.11", *FROM_UV])
def test_an_installation_keeps_its_interpreter(tmp_path: Path, installed: str) -> None:
    assert log_in(tmp_path, JAMMY | FROM_UV | {"bin/python3": "(3, 13, 1, 'final')"}, installed) == installed


def test_uv_is_the_locked_one() -> None:
    locked = re.search(rf"^{UV} \\\n((?: +--hash.*\n)+)", (ROOT / "requirements-dev.lock").read_text(), re.MULTILINE)
    assert locked
    assert [digest for digest in UV_HASHES if digest not in locked[1]] == []
