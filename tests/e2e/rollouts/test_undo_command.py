"""History and undo with real processes: after a failed apply, a server crash, and a deletion."""

from __future__ import annotations

import json

from tests.support.fleet import SLEEPER, Fleet, a_fleet

SITE = SLEEPER.replace("NAME", "site")


def results(fleet: Fleet) -> list[tuple[str, str]]:
    """Returns (generation, result) pairs, newest first, without durations or users."""
    items = json.loads(fleet.rmctl("history", "bundle/site", "-o", "json").out)["items"]
    return [(item["generation"], "ready" if "readyTime" in item else item["problem"].split(". ")[0]) for item in items]


def test_a_failed_apply_is_undone_and_a_deleted_bundle_is_restored() -> None:
    with a_fleet() as fleet:
        server = fleet.server()
        fleet.agent("box", "--capacity", "4")
        assert fleet.rmctl("apply", "-f", "-", "--wait", stdin=SITE).code == 0
        read_pid = ("get", "job/site/main", "-o", "jsonpath={.status.pid}")
        pid = int(fleet.rmctl(*read_pid).out)

        both = f"{SITE.replace('[sleep,', '[no-such-program,')}---\n{SITE.replace('site', 'new')}"
        failed = fleet.rmctl("apply", "-f", "-", "--wait", "--undo-on-failure", stdin=both)
        assert failed.code == 8
        assert "bundle/site is being undone: returning to the spec of generation 1, now at generation 3\n" in failed.err
        assert (
            "bundle/new was created and has not been removed; to remove it, run rmctl delete bundle/new\n" in failed.err
        )
        assert "no-such-program: No such file or directory" in failed.err
        assert fleet.rmctl("wait", "bundle/site").code == 0
        assert int(fleet.rmctl(*read_pid).out) == pid

        server.popen.kill()
        server.popen.wait()
        fleet.server()
        assert results(fleet) == [
            (3, "ready"),
            (2, "site/primary/main: no-such-program: No such file or directory on box"),
            (1, "ready"),
        ]

        assert fleet.rmctl("delete", "bundle/site").code == 0
        again = fleet.rmctl("undo", "bundle/site", "--wait")
        assert (again.code, again.out) == (
            0,
            "bundle/site is being restored: returning to the spec of generation 3, now at generation 4\n",
        )
        command = fleet.rmctl("get", "job/site/primary/main", "-o", "jsonpath={.spec.command}").out
        assert json.loads(command) == ["sleep", "1000"]


def test_undo_plans_and_waits_for_the_template_that_halted_a_bundle() -> None:
    template = "apiVersion: rmctl/v1\nkind: template\nmetadata: {name: main}\nspec: {command: [sleep, '1000']}\n"
    bundle = "apiVersion: rmctl/v1\nkind: bundle\nmetadata: {name: site}\n"
    bundle += "spec: {update: {minReadySeconds: 0.5}, jobs: [{jobName: main, count: 2}]}\n"
    with a_fleet() as fleet:
        fleet.server()
        fleet.agent("box", "--capacity", "4")
        assert fleet.rmctl("apply", "-f", "-", "--wait", stdin=f"{template}---\n{bundle}").code == 0
        failed = fleet.rmctl("apply", "-f", "-", "--wait", stdin=template.replace("sleep", "'false'"))
        assert (failed.code, "roll back with `rmctl undo template/main`" in failed.err) == (8, True)

        planned = fleet.rmctl("undo", "bundle/site", "--dry-run")
        assert planned.out.endswith("template/main would revert to the spec of generation 1\n")
        undone = fleet.rmctl("undo", "bundle/site", "--wait")
        assert (undone.code, undone.out.partition(":")[0]) == (0, "template/main is being undone"), undone.err
