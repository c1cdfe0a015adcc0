"""`rmctl node address` puts the rank file where SELinux lets keepalived read it, and every agent still finds it."""

from __future__ import annotations

import os
import pwd
import subprocess

import pytest

from rmctl.agent import ranks
from rmctl.cli.commands import node_address
from rmctl.resources.records.floating import RANK_DIRECTORY, TRACKED_DIRECTORY

IP = "192.0.2.10"
OWNER = pwd.getpwuid(os.getuid())


@pytest.fixture
def root(tmp_path, monkeypatch):
    """A machine's root directory, with a `restorecon` that records its arguments."""
    (tmp_path / "run").mkdir()
    monkeypatch.setattr(node_address, "RANK_DIRECTORY", tmp_path / RANK_DIRECTORY.relative_to("/"))
    monkeypatch.setattr(node_address, "TRACKED_DIRECTORY", tmp_path / TRACKED_DIRECTORY.relative_to("/"))
    monkeypatch.setattr(node_address, "SELINUX_MODE", tmp_path / "enforce")
    (tmp_path / "restorecon").write_text(f'#!/bin/sh\necho "$@" > {tmp_path}/relabeled\n')
    (tmp_path / "restorecon").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    return tmp_path


@pytest.mark.parametrize(
    ("is_set_up", "has_selinux", "directory"),
    [(False, False, "keepalived-rmctl"), (True, True, "keepalived-rmctl"), (True, False, "rmctl-addresses")],
)
def test_keepalived_tracks_the_file_that_the_agent_writes(root, is_set_up, has_selinux, directory):
    agents_path = root / "run/rmctl-addresses" / IP
    if is_set_up:
        agents_path.parent.mkdir()
        agents_path.write_text("7  \n")
    if has_selinux:
        (root / "enforce").touch()
    (tracked,) = {node_address._ensure_rank_file(IP, OWNER) for _ in range(2)}
    assert (tracked, int(tracked.read_text())) == (root / "run" / directory / IP, 7 if is_set_up else 0)
    assert (root / "relabeled").exists() == has_selinux
    ranks._write(agents_path, 100)
    assert (tracked.read_text(), list(agents_path.parent.iterdir())) == ("100\n", [agents_path])


@pytest.mark.needs("root", "systemd-analyze")
def test_a_reboot_recreates_the_file_and_its_link(root):
    (root / "rules.conf").write_text(node_address._tmpfiles_rules(root / "run/keepalived-rmctl" / IP, OWNER))
    subprocess.run(["systemd-tmpfiles", "--create", root / "rules.conf"], check=True)
    link = root / "run/rmctl-addresses" / IP
    assert (link.readlink(), link.read_text()) == (root / "run/keepalived-rmctl" / IP, "0")
