"""`rmctl logs -f` resumes after its server has died or restarted, without losing or repeating a line."""

from __future__ import annotations

import json
import signal
from contextlib import closing
from itertools import islice

import pytest

from rmctl.cli.client import paths
from rmctl.cli.client.transport.address import ServerAddress
from rmctl.cli.client.transport.http import ApiClient
from tests.support.fleet import a_fleet
from tests.support.waiting import until

# The newline comes late, so that most cursors are within a line. The job counts until it is told to finish.
COUNT = 'n=0; until [ -e "$0" ]; do printf $n; n=$((n+1)); sleep 0.05; echo; done; echo last; exec sleep 3600'
FOLLOWERS = {
    "shop/web": [""],
    "-l rmctl/bundle=shop": ["[shop/primary/web] ", "[shop/primary/web-2] "],
    "shop/web --all-members": ["[shop/primary/web] ", "[shop/primary/web-2] "],
    "batch --task 0": [""],
}


def bundle(name, **job):
    spec = {"pool": "default", "jobs": [{"jobName": "web", "requirements": {"requiredCapacity": 0.1}, **job}]}
    return json.dumps({"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": name}, "spec": spec})


@pytest.mark.parametrize("ending", [signal.SIGKILL, pytest.param(signal.SIGTERM, marks=pytest.mark.night)])
def test_every_line_is_printed_once_across_a_restart_of_the_server(tmp_path, ending):
    finish = tmp_path / "finish"
    command = ["sh", "-c", COUNT, str(finish)]
    with a_fleet() as fleet:
        server = fleet.server()
        fleet.agent("mybox")
        for manifest in (
            bundle("shop", command=command, count=2),
            bundle("batch", command=command, tasks={"total": 1}),
        ):
            result = fleet.rmctl("apply", "-f", "-", "--wait", stdin=manifest)
            assert result.code == 0, result.err
        followers = {args: fleet._start("logs", "-f", *args.split()) for args in FOLLOWERS}
        server.popen.send_signal(ending)
        server.popen.wait()
        until(lambda: (fleet.directory / "logs.log").read_text().count("; retrying"), lambda n: n == len(FOLLOWERS))
        finish.touch()
        fleet.server()
        for args, prefixes in FOLLOWERS.items():
            lines = [followers[args].line]
            while sum(line.endswith("last\n") for line in lines) < len(prefixes):
                lines.append(followers[args].popen.stdout.readline())
                assert lines[-1], (fleet.directory / "logs.log").read_text()
            for prefix in prefixes:
                own = [line.removeprefix(prefix).strip() for line in lines if line.startswith(prefix)]
                assert own == [*map(str, range(len(own) - 1)), "last"], args
        assert (fleet.directory / "logs.log").read_text().count("; retrying") == len(FOLLOWERS)


@pytest.mark.night
def test_a_cursor_leads_through_every_attempt_that_has_run_since():
    """Other servers keep restarting a job while the follower's own server is down."""
    path, query = f"{paths.ROOT}/jobs/shop.primary.web/log", {"follow": "1", "cursorMark": "AT"}
    command = ["sh", "-c", 'trap "echo stopped; exit" TERM; echo started; touch up; while :; do sleep 0.1; done']
    with a_fleet() as fleet:
        fleet.server()
        fleet.agent("mybox")
        manifest = bundle("shop", command=command, readiness={"exec": ["test", "-e", "up"], "periodSeconds": 0.1})
        assert fleet.rmctl("apply", "-f", "-", "--wait", stdin=manifest).code == 0
        until(lambda: fleet.rmctl("logs", "shop").out)
        client = ApiClient(ServerAddress("unix", str(fleet.directory / "rmctl.sock"), 0))
        with closing(client.stream(path, query)) as lines:
            assert next(lines) == b"started\n"
            cursor = next(lines).decode().removeprefix("AT ").strip()
        for _ in range(2):
            assert fleet.rmctl("restart", "shop").code == 0
        with closing(client.stream(path, query | {"cursor": cursor})) as lines:
            output = (line for line in lines if line.startswith(b"st"))
            assert list(islice(output, 4)) == [b"stopped\n", b"started\n"] * 2
