"""A member logs in through the login socket, and their job waits for an owner node."""

from __future__ import annotations

import grp
import os
import stat

from rmctl.resources.owners import personal_project
from tests.support.fleet import a_fleet
from tests.support.http_serving import USER

GROUP = grp.getgrgid(os.getgid()).gr_name
OTHER_GROUP = next(group.gr_name for group in grp.getgrall() if group.gr_gid not in os.getgrouplist(USER, os.getgid()))


def test_a_member_logs_in_and_submits_a_job():
    with a_fleet() as fleet:
        path = fleet.directory / "run/login.sock"
        fleet.environment["RM_SERVER_LOGINSOCKET"] = str(path)
        admin = ("--server", f"unix:{fleet.directory}/rmctl.sock")
        login = ("login", "--socket", str(path))
        assert "rmctl server --members GROUP" in fleet.rmctl(*login).err
        assert "requires --http" in fleet.rmctl("server", "--members", GROUP).err
        assert 'no group "no such"' in fleet.rmctl("server", "--members", "no such").err

        fleet.server("--members", OTHER_GROUP, "--http", "127.0.0.1:0")
        assert f'account "{USER}" is not in group {OTHER_GROUP}' in fleet.rmctl(*login).err
        fleet.stop_processes()

        fleet.server("--members", GROUP, "--http", "https://127.0.0.1:0")
        fleet.agent("n1")
        assert stat.S_IMODE(path.stat().st_mode) == 0o666
        assert "is not an rmctl server" in fleet.rmctl("--server", f"unix:{path}", "get", "jobs").err
        assert fleet.rmctl(*login).out.endswith(f"as {USER}, in project {personal_project(USER)}\n")
        assert "member" in fleet.rmctl("config", "users").err
        assert fleet.rmctl("run", "--detach", "--name", "mine", "--", "true").code == 0
        assert fleet.rmctl(*admin, "-p", "shop", "run", "--detach", "--name", "theirs", "--", "sleep", "600").code == 0
        rows = [line.split()[:2] for line in fleet.rmctl("get", "jobs", "-A").out.splitlines()]
        assert rows == [["USER", "NAME"], [USER, "mine/primary/run"], ["-", "-"]]
        why = fleet.rmctl("why", "job/mine/primary/run").out
        assert "start its agent with --run-as-owner GROUP" in why

        assert fleet.rmctl(*admin, "config", "revoke", USER).code == 0
        assert "rmctl login" in fleet.rmctl("get", "jobs").err
