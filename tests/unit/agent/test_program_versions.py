"""The versions of HAProxy, nginx and keepalived are checked, and the generated files suit the installed ones."""

from __future__ import annotations

import subprocess

import pytest

from rmctl.agent.errors import JobRejected
from rmctl.agent.proxy_programs import command_of
from rmctl.cli.commands import node_address
from rmctl.cli.errors import BadEnvironment


@pytest.fixture
def install(tmp_path, monkeypatch):
    def install(name, banner):
        (tmp_path / "new").write_text(f"#!/bin/sh\necho '{banner}' >&2\n")
        (tmp_path / "new").chmod(0o755)
        (tmp_path / "new").replace(tmp_path / name)

    monkeypatch.setenv("PATH", str(tmp_path))
    return install


def test_an_old_haproxy_is_refused_until_it_is_upgraded(install):
    install("haproxy", "HA-Proxy version 2.2.9-2+deb11u6 2023/12/23 - https://haproxy.org/")
    with pytest.raises(JobRejected, match=r"haproxy 2\.2\.9 is too old: install version 2\.4 or later"):
        command_of("haproxy")
    install("haproxy", "HAProxy version 2.4.24-0ubuntu0.22.04.1 2023/10/31 - https://haproxy.org/")
    assert command_of("haproxy")[1:] == ("-W", "-db", "-S", "unix@master.sock,mode,600", "-f", "proxy.conf")


@pytest.mark.parametrize(
    ("banner", "has_option"),
    [("nginx version: nginx/1.18.0 (Ubuntu)", False), ("nginx version: nginx/1.19.5", True), ("a fork", True)],
)
def test_nginx_gets_only_the_options_that_it_knows(install, banner, has_option):
    install("nginx", banner)
    assert ["-e" in command_of("nginx", check=check) for check in (False, True)] == [has_option, has_option]


def test_an_old_keepalived_is_refused(install):
    install("keepalived", "Keepalived v2.0.19 (10/19,2019)")
    with pytest.raises(BadEnvironment, match=r"keepalived 2\.0\.19 is too old: install version 2\.1 or later"):
        node_address._find_keepalived()


@pytest.mark.needs("keepalived", "ip", "user-namespaces")
def test_keepalived_accepts_its_configuration(tmp_path):
    (rank_file := tmp_path / "rank").write_text("0  \n")
    text = node_address.KEEPALIVED.format(ip="192.0.2.10", interface="lan", rank_file=rank_file, router_id=10)
    (tmp_path / "keepalived.conf").write_text(text)
    add_interface = 'ip link add lan type veth peer name other && exec "$@"'
    check = [node_address._find_keepalived(), "--config-test", "--use-file", tmp_path / "keepalived.conf"]
    command = ["unshare", "-rn", "sh", "-c", add_interface, "sh", *check]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (0, "")
