"""The instance boot script (user data), run in a real shell with real curl and pip."""

from __future__ import annotations

import hashlib
import os
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest

from rmctl.controllers.cloud.boot_script import boot_script
from rmctl.controllers.cloud.provider_requests import JOIN_TOKEN
from rmctl.resources.kinds.boot_rules import MAX_USER_DATA_BYTES, RESERVED_BYTES
from rmctl.resources.kinds.pool import Install, Machine, Tier
from rmctl.resources.kinds.tier_rules import tier_findings
from tests.architecture.tree import ROOT
from tests.support.first_boot import Instance
from tests.support.server_images import OS_RELEASES
from tests.support.wheel_files import wheel

TOKEN = "t" * 64 + "." + "0" * 64
SERVER = "manager.example:7444"
FLAGS = ["--node", "m1", "--zone", "eu-central-1a"]
ADDRESS = ["--address", "127.0.0.1"]
SETTINGS = {"RM_AGENTS": SERVER, "RM_JOIN_TOKEN": TOKEN}
SPECIAL = """a'b"c\\d $HOME $(touch${IFS}expanded) `id` #;é"""
INSTALL = {"url": "https://files.example/rmctl.whl", "sha256": "a" * 64}
needs_curl = pytest.mark.needs("curl")


class Downloads(HTTPServer):
    """Serves `body` at every path, after `failures` responses with status 503."""

    body = b""
    failures = 0

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Download)
        self.paths: list[str] = []

    def offer(self, body: bytes, path: str = "/rmctl.whl") -> Install:
        self.body = body
        return Install(
            url=f"http://127.0.0.1:{self.server_port}{path}", sha256=hashlib.sha256(body).hexdigest().upper()
        )


class Download(BaseHTTPRequestHandler):
    server: Downloads

    def do_GET(self) -> None:
        self.server.paths.append(self.path)
        self.send_response(503 if len(self.server.paths) <= self.server.failures else 200)
        self.end_headers()
        self.wfile.write(self.server.body)

    def log_message(self, *_: Any) -> None:
        pass


@pytest.fixture
def downloads() -> Iterator[Downloads]:
    with Downloads() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def instance(tmp_path: Path) -> Instance:
    return Instance(tmp_path / "root")


def boot(instance: Instance, flags: list[str] = FLAGS, **machine: Any) -> tuple[int, list[str]]:
    status, console = instance.boot(boot_script(Machine(**machine), SERVER, flags).replace(JOIN_TOKEN, TOKEN))
    assert TOKEN[:64] not in "".join(console)
    assert list((instance.root / "tmp").iterdir()) == []
    return status, console


def test_an_image_with_rmctl_only_starts_the_agent(instance: Instance) -> None:
    status, console = boot(instance, containers=True)
    assert (status, console[-1]) == (0, "rmctl: the agent has joined")
    assert instance.agent() == ([*FLAGS, *ADDRESS], SETTINGS)
    assert instance.calls("apt-get", "useradd", "usermod", "systemctl") == ["systemctl enable --now rmctl-agent"]
    assert instance.env_file.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize(
    "line",
    [
        "RMCTL_AGENT_FLAGS=--share /data --zone old\n",
        "RMCTL_AGENT_FLAGS=--share /data --zone old",
        "RMCTL_AGENT_FLAGS=--share /data --zone old\r\n",
        'RMCTL_AGENT_FLAGS="--share /data --zone old"\n',
        "  RMCTL_AGENT_FLAGS = '--share /data --zone old' \n",
        "RMCTL_AGENT_FLAGS=--share /data \\\n  --zone old\n",
        "#RMCTL_AGENT_FLAGS=--no-gpus\nRMCTL_AGENT_FLAGS=--share /data --zone old\n",
    ],
)
def test_flags_and_variables_from_the_image_and_from_setup_survive(instance: Instance, line: str) -> None:
    instance.env_file.write_text(f"RM_JOIN_TOKEN=used\nDOCKER_CONFIG=/etc/docker\n{line}")
    setup = "echo RMCTL_AGENT_FLAGS=--share /scratch >>/etc/rmctl/agent.env"
    assert boot(instance, setup=setup)[0] == 0
    flags = ["--share", "/data", "--zone", "old", "--share", "/scratch", *FLAGS, *ADDRESS]
    assert instance.agent() == (flags, {**SETTINGS, "DOCKER_CONFIG": "/etc/docker"})
    assert instance.env_file.stat().st_mode & 0o777 == 0o600


def test_an_image_built_from_a_launched_instance_drops_its_launch_settings(instance: Instance) -> None:
    instance.env_file.write_text("RMCTL_AGENT_FLAGS=--share /data\n")
    boot(instance, ["--node", "m0", "--capability", "fast"])
    boot(instance)
    assert instance.agent() == (["--share", "/data", *FLAGS, *ADDRESS], SETTINGS)


def test_user_data_that_runs_again_after_a_reboot_changes_nothing(instance: Instance) -> None:
    setup = "echo RMCTL_AGENT_FLAGS=--share /data >>/etc/rmctl/agent.env"
    flags = [*FLAGS, "--label", f"a=[{SPECIAL}]*"]
    boot(instance, flags, setup=setup)
    settings = instance.env_file.read_bytes()
    instance.program("hostname", "echo 10.0.0.9")
    assert boot(instance, flags, setup=setup) == (0, ["rmctl: this instance is already set up"])
    assert instance.env_file.read_bytes() == settings
    # The first run may have ended just before it enabled the agent.
    assert instance.calls("systemctl") == ["systemctl enable --now rmctl-agent"] * 2


def test_user_data_that_runs_again_finishes_a_failed_boot(instance: Instance) -> None:
    instance.program("hostname")
    assert boot(instance)[1][-1].endswith("the instance has no IP address")
    instance.program("hostname", "echo 127.0.0.1")
    assert boot(instance)[1][-1] == "rmctl: the agent has joined"
    assert instance.agent() == ([*FLAGS, *ADDRESS], SETTINGS)


def test_an_image_from_an_earlier_node_of_the_same_name_gets_the_new_token(instance: Instance) -> None:
    instance.boot(boot_script(Machine(), SERVER, FLAGS).replace(JOIN_TOKEN, "used"))
    boot(instance)
    assert instance.agent() == ([*FLAGS, *ADDRESS], SETTINGS)


def give_addresses(instance: Instance, interfaces: str) -> None:
    """`interfaces` has the form "NAME=ADDRESS ...", in the kernel's order."""
    pairs = [word.split("=") for word in interfaces.split()]
    lines = (
        f"{index}: {name}    inet {address}/24 brd 10.9.9.255 scope global {name}\\       valid_lft forever\n"
        for index, (name, address) in enumerate([("lo", "127.0.0.1"), *pairs], 1)
    )
    instance.program("ip", f"cat <<'END'\n{''.join(lines)}END")
    instance.program("hostname", f"echo {' '.join(address for _, address in pairs)} 2001:db8::1")


@pytest.mark.parametrize(
    ("interfaces", "address"),
    [
        ("eth0=203.0.113.2 docker0=172.17.0.1 enp7s0=10.0.0.2", "10.0.0.2"),
        ("eth0=172.32.0.2 br-5f1c=172.18.0.1 podman0=10.88.0.1 br0=192.168.1.2", "192.168.1.2"),
        ("eth0=100.128.0.2 eth1=100.64.0.2", "100.64.0.2"),
        # On AWS and OCI, the primary interface comes first, and its network need not be private.
        ("ens5=172.31.4.2 ens6=10.0.0.2 docker0=172.17.0.1", "172.31.4.2"),
        ("ens5=100.64.4.2 ens6=10.0.0.2", "100.64.4.2"),
        ("ens3=198.19.0.2 docker0=172.17.0.1 wg0=10.8.0.2 tailscale0=100.90.0.2", "198.19.0.2"),
        ("", "2001:db8::1"),
    ],
)
def test_the_node_gets_the_first_private_address_of_a_network_card(
    instance: Instance, interfaces: str, address: str
) -> None:
    give_addresses(instance, interfaces)
    assert boot(instance)[0] == 0
    assert instance.agent()[0] == [*FLAGS, "--address", address]


@pytest.mark.parametrize("line", ["RMCTL_ADDRESS=10.8.0.2", ' RMCTL_ADDRESS = "10.8.0.2"\r'])
def test_setup_may_choose_the_address(instance: Instance, line: str) -> None:
    give_addresses(instance, "eth0=10.0.0.2 wg0=10.8.0.2")
    instance.env_file.write_text("RMCTL_ADDRESS=10.8.0.1\n")
    assert boot(instance, setup=f"echo '{line}' >>/etc/rmctl/agent.env")[0] == 0
    assert instance.agent()[0] == [*FLAGS, "--address", "10.8.0.2"]


@pytest.mark.parametrize(("docker_started_at", "restarts"), [(0, True), (2**32, False), (None, False)])
def test_docker_is_restarted_only_if_it_is_older_than_the_nvidia_toolkit(
    instance: Instance, docker_started_at: int | None, restarts: bool
) -> None:
    if docker_started_at is not None:
        (instance.root / "run/docker.pid").touch()
        os.utime(instance.root / "run/docker.pid", (docker_started_at, docker_started_at))
    # A package keeps its files' modification times.
    status, console = boot(instance, containers=True, setup="touch -d @0 /usr/bin/nvidia-container-runtime-hook")
    assert (status, [line for line in console if not line.startswith("rmctl: ")]) == (0, [])
    restart = ["systemctl restart docker"] if restarts else []
    assert instance.calls("systemctl") == [*restart, "systemctl enable --now rmctl-agent"]


def test_special_characters_in_flags_and_setup_are_not_expanded(instance: Instance) -> None:
    setup = f"cat >written <<'END'\n{SPECIAL}\nEND"
    flags = ["--zone", SPECIAL, "--label", "a=b\\", "--capability", "x\nRM_AGENTS=y"]
    assert boot(instance, flags, setup=setup)[0] == 0
    assert instance.agent() == ([*flags[:-1], "x RM_AGENTS=y", *ADDRESS], SETTINGS)
    assert (instance.root / "written").read_text(encoding="utf-8") == f"{SPECIAL}\n"
    assert not (instance.root / "expanded").exists()


def test_setup_may_name_its_interpreter(instance: Instance) -> None:
    assert "42" in boot(instance, setup=f"#!{instance.root}/bin/python3\nprint(6 * 7)")[1]


def test_a_failed_setup_command_stops_the_boot(instance: Instance) -> None:
    assert boot(instance, setup="(exit 7)\necho unreachable") == (
        1,
        ["rmctl: running machine.setup", "rmctl: boot failed while running machine.setup: it exited with status 7"],
    )
    assert instance.calls("systemctl") == []


def test_the_console_shows_why_the_agent_has_not_joined(instance: Instance) -> None:
    instance.program("journalctl", "echo cannot connect")
    status, console = boot(instance)
    failure = "boot failed while waiting for the agent to join: it has not joined after 2 minutes, and is still trying"
    assert (status, console[-2:]) == (1, ["cannot connect", f"rmctl: {failure}"])


@needs_curl
@pytest.mark.slow
def test_install_uses_the_locked_dependencies_despite_transient_failures(
    instance: Instance, downloads: Downloads, tmp_path: Path
) -> None:
    libraries = {version: wheel("library", version, {"library.py": ""}) for version in ("1.0", "2.0")}
    for version, content in libraries.items():
        (tmp_path / f"library-{version}-py3-none-any.whl").write_bytes(content)
    share, units = "rmctl_fleet-9.data/data/share/rmctl", ROOT / "cli/units"
    files = {f"{share}/systemd/{path.relative_to(units)}": "" for path in units.rglob("*") if path.is_file()}
    files[f"{share}/requirements.lock"] = f"library==1.0 --hash=sha256:{hashlib.sha256(libraries['1.0']).hexdigest()}"
    path = "/asset?id=[1-3]&name='$HOME'"
    install = downloads.offer(wheel("rmctl_fleet", "9", files, "Requires-Dist: library\n"), path)
    downloads.failures = 2
    instance.program("apt-get", 'case "$*" in *install*) [ -e locked ] || { touch locked; exit 100; }; esac')
    instance.environment |= {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(tmp_path), "PIP_CONFIG_FILE": "/dev/null"}

    status, console = boot(instance, install=install, containers=True, setup="systemctl restart docker")

    assert (status, downloads.paths) == (0, [path] * 3), console
    assert instance.calls("sleep") == ["sleep 2", "sleep 2", "sleep 4"]
    installed = {path.name for path in instance.root.glob("opt/rmctl/lib/*/site-packages/[lr]*.dist-info")}
    assert installed == {"library-1.0.dist-info", "rmctl_fleet-9.dist-info"}
    assert sorted(path.name for path in (instance.root / "etc/systemd/system").rglob("*")) == [
        "rmctl-agent.service",
        "rmctl-agent.service.d",
        "rmctl-jobs.service",
        "rmctl-shims.socket",
        "rmctl-shims.socket.d",
        "rmctl-shims@.service",
        "rmctl-shims@.service.d",
        *["user.conf"] * 3,
    ]
    (useradd,) = instance.calls("useradd")
    assert f"{useradd}\n" in (ROOT / "docs/reference/installation.md").read_text(encoding="utf-8")
    assert {"docker.io", "restic", "rsync"} <= {word for call in instance.calls("apt-get") for word in call.split()}
    assert instance.calls("usermod", "systemctl") == [
        "systemctl daemon-reload",
        "systemctl enable --now docker",
        "usermod -aG docker rmctl-agent",
        "systemctl restart docker",
        "systemctl enable --now rmctl-agent",
    ]


@needs_curl
def test_a_wheel_with_the_wrong_digest_is_not_installed(instance: Instance, downloads: Downloads) -> None:
    install = downloads.offer(b"expected")
    actual = downloads.offer(b"replaced").sha256.lower()
    status, console = boot(instance, install=install)
    reason = f"its SHA-256 is {actual}, but machine.install.sha256 is {install.sha256.lower()}"
    assert (status, console[-1]) == (1, f"rmctl: boot failed while verifying the wheel: {reason}")
    assert not (instance.root / "opt").exists()


@needs_curl
@pytest.mark.parametrize("body", [b"<html>", wheel("rmctl", "1", {}), wheel("rmctl_fleet", "0.1", {})], ids=range(3))
def test_only_an_rmctl_wheel_with_a_lock_is_installed(instance: Instance, downloads: Downloads, body: bytes) -> None:
    status, console = boot(instance, install=downloads.offer(body))
    reason = "it is not an rmctl-fleet wheel with a lock file"
    assert (status, console[-1]) == (1, f"rmctl: boot failed while verifying the wheel: {reason}")


@needs_curl
def test_a_download_that_keeps_failing_stops_the_boot(instance: Instance, downloads: Downloads) -> None:
    downloads.failures = 100
    status, console = boot(instance, install=downloads.offer(b""))
    assert (status, len(downloads.paths), "503" in console[-2]) == (1, 6, True)
    assert console[-1] == "rmctl: boot failed while downloading machine.install.url: 6 attempts failed"


def test_an_unsupported_image_is_reported_before_anything_is_installed(
    instance: Instance, downloads: Downloads
) -> None:
    (instance.root / "bin/apt-get").unlink()
    (instance.root / "etc/os-release").write_text("ID=opensuse-leap\nID_LIKE=suse\n")
    reason = "checking the image: machine.install does not know this distribution's packages"
    assert boot(instance, install=downloads.offer(b""))[1][-1] == f"rmctl: boot failed while {reason}"
    assert downloads.paths == []


@needs_curl
@pytest.mark.parametrize("image", ["Rocky Linux 9", "Amazon Linux 2023"])
def test_an_image_with_an_old_python_gets_a_newer_one_from_dnf(
    instance: Instance, downloads: Downloads, image: str
) -> None:
    (instance.root / "etc/os-release").write_text(OS_RELEASES[image])
    instance.program("python3", "exit 1")
    instance.program("dnf", f"ln -s {Path(sys.executable).resolve()} {instance.root}/bin/python3.12")
    _, console = boot(instance, install=downloads.offer(b"<html>"))
    assert "while verifying the wheel" in console[-1]
    assert instance.calls("apt-get", "dnf") == ["dnf -qy install python3.12"]


def findings(**machine: Any) -> list[tuple[str, str]]:
    shape = {"instanceType": "m5.large", "totalCapacity": 2, "totalCores": 2, "memoryMiB": 8192}
    tier = {"name": "cloud", "kind": "aws", "scaleOut": "elastic", "candidateInstanceTypes": [shape]}
    parsed = Tier.model_validate({**tier, "machine": {"image": "ami-1", **machine}})
    return [(finding.field, finding.message) for finding in tier_findings(parsed)]


@pytest.mark.parametrize(
    "url", ["", "rmctl", "s3://bucket/a.whl", "file:///a.whl", "https://", "https://a:b/", "https://[", "https://a/b c"]
)
def test_a_url_that_curl_cannot_download_is_rejected(url: str) -> None:
    message = f'expected an http:// or https:// URL without spaces, got "{url}"'
    assert findings(install={**INSTALL, "url": url}) == [("machine.install.url", message)]


@pytest.mark.parametrize(
    ("machine", "field", "start"),
    [
        ({"install": {**INSTALL, "url": "https://ana:pw@a/b"}}, "install.url", "must not contain a user name"),
        ({"install": {**INSTALL, "url": f"https://a/{JOIN_TOKEN}"}}, "install.url", "must not contain {joinToken}"),
        ({"install": {**INSTALL, "sha256": "a" * 63}}, "install.sha256", "expected 64 hexadecimal digits"),
        ({"install": {**INSTALL, "sha256": "a" * 64 + "\n"}}, "install.sha256", "expected 64 hexadecimal digits"),
        ({"setup": f"echo {JOIN_TOKEN}"}, "setup", "must not contain {joinToken}"),
        ({"setup": "é" * 6000}, "setup", "the user data could be up to 18148 bytes, but the limit is 16384"),
        ({"setup": "'" * 3000}, "setup", "the user data could be up to 21148 bytes"),
    ],
)
def test_invalid_boot_settings_are_rejected(machine: dict[str, Any], field: str, start: str) -> None:
    assert [(name, message[: len(start)]) for name, message in findings(**machine)] == [(f"machine.{field}", start)]


def test_the_largest_accepted_settings_fit_the_limit() -> None:
    labels = {f"key-{number}": "v" * 63 for number in range(20)}
    label_flags = [word for key, value in labels.items() for word in ("--label", f"{key}={value}")]
    free_bytes = MAX_USER_DATA_BYTES - RESERVED_BYTES - len(INSTALL["url"]) - len(" " + " ".join(label_flags))
    machine = {"install": INSTALL, "containers": True, "labels": labels, "setup": "x" * free_bytes}
    assert (findings(**machine), len(findings(**{**machine, "setup": "x" * (free_bytes + 1)}))) == ([], 1)
    flags = ["--node", "n" * 63, "--zone", "z" * 255, *label_flags, "--metadata", "ec2"]
    script = boot_script(Machine.model_validate(machine), ",".join(["h" * 253 + ":7444"] * 3), flags)
    assert len(script.replace(JOIN_TOKEN, TOKEN).encode()) <= MAX_USER_DATA_BYTES


@pytest.mark.parametrize(("install", "free_bytes"), [({"url": "server"}, 9210), (INSTALL, 10209)])
def test_the_longest_setup_that_was_ever_accepted_still_fits(install: dict[str, str], free_bytes: int) -> None:
    machine = {"install": install, "containers": True, "setup": "x" * free_bytes}
    assert (findings(**machine), len(findings(**{**machine, "setup": "x" * (free_bytes + 1)}))) == ([], 1)
    flags = ["--node", "n" * 63, "--zone", "z" * 255, "--metadata", "ec2"]
    script = boot_script(Machine.model_validate(machine), ",".join(["h" * 253 + ":7444"] * 3), flags)
    assert len(script.replace(JOIN_TOKEN, TOKEN).encode()) <= MAX_USER_DATA_BYTES


def test_no_length_of_setup_falls_between_plain_and_compressed_steps() -> None:
    plain_bytes = len(boot_script(Machine(setup="#!"), SERVER, FLAGS).replace(JOIN_TOKEN, TOKEN))
    for extra in range(-2, 3):
        setup = "#!" + "x" * (MAX_USER_DATA_BYTES - plain_bytes + extra)
        assert len(boot_script(Machine(setup=setup), SERVER, FLAGS).replace(JOIN_TOKEN, TOKEN)) <= MAX_USER_DATA_BYTES


def test_compressed_steps_run_like_plain_ones(instance: Instance) -> None:
    setup = f"# {'x' * MAX_USER_DATA_BYTES}\n[ -e ready ]"
    assert boot(instance, setup=setup)[1][-1].endswith("while running machine.setup: it exited with status 1")
    (instance.root / "ready").touch()
    assert boot(instance, setup=setup)[0] == 0
    assert instance.agent() == ([*FLAGS, *ADDRESS], SETTINGS)
    assert instance.calls("gzip") == ["gzip -d"] * 2


def test_only_a_url_takes_a_digest() -> None:
    assert findings(install={"url": "server"}) == []
    for install in ({**INSTALL, "url": "server"}, {"url": INSTALL["url"]}):
        assert [field for field, _ in findings(install=install)] == ["machine.install.sha256"]
