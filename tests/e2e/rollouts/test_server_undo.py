"""With real processes, the server undoes a failed change, and an undo restores the last working image."""

from __future__ import annotations

import json
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support import container_engine
from tests.support.cli_runs import CliResult
from tests.support.container_engine import CONTAINER_PROGRAMS
from tests.support.fleet import Fleet, Process, a_fleet
from tests.support.waiting import until

engine = container_engine.site
JOBS = ("web", "web-2", "web-3")
RELOADS = 'grep -q bad c && exit 1; trap "grep -q bad c && exit 1" HUP; while :; do sleep 0.1; done'
GUARDED = ("--wait", "--undo-on-failure")


def manifest(name: str, update: dict[str, Any] | None = None, **entry: Any) -> str:
    requirements = {"requiredCapacity": 0.1, "onRuntimeFailure": "avoidSpare"}
    spec = {"update": update or {}, "jobs": [{"jobName": "web", "count": 3, "requirements": requirements, **entry}]}
    return json.dumps({"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": name}, "spec": spec})


def apply(fleet: Fleet, text: str, *flags: str) -> CliResult:
    return fleet.rmctl("apply", "-f", "-", *flags, stdin=text)


def statuses(fleet: Fleet, bundle: str, field: str) -> dict[str, Any]:
    jobs = json.loads(fleet.rmctl("get", "jobs", "-l", f"rmctl/bundle={bundle}", "-o", "json").out)["items"]
    return {job["spec"]["jobName"]: job["status"].get(field) for job in jobs}


def history(fleet: Fleet, bundle: str) -> list[dict[str, Any]]:
    return json.loads(fleet.rmctl("history", f"bundle/{bundle}", "-o", "json").out)["items"]


def repeats(fleet: Fleet, bundle: str) -> list[tuple[int, int | None]]:
    return [(item["generation"], item.get("repeats")) for item in history(fleet, bundle)]


class Site:
    def __init__(self, fleet: Fleet) -> None:
        self.fleet = fleet
        self.server: Process = fleet.server()
        fleet.agent("box", "--capacity", "4")


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    with a_fleet() as fleet:
        yield Site(fleet)


def test_a_bad_reload_reaches_one_job_and_is_undone(site: Site) -> None:
    fleet, entry = site.fleet, {"command": ["sh", "-c", RELOADS], "reloadSignal": "HUP"}
    assert apply(fleet, manifest("reload", files={"c": "one"}, **entry), "--wait").code == 0
    before = statuses(fleet, "reload", "pid")

    failed = apply(fleet, manifest("reload", files={"c": "bad"}, **entry), *GUARDED)

    assert failed.code == 8, failed.err
    assert "bundle/reload is being undone: returning to the spec of generation 1, now at generation 3\n" in failed.err
    assert "error: rollout of bundle/reload failed: reload/primary/web: exit 1 after " in failed.err
    assert "rmctl undo" not in failed.err
    assert fleet.rmctl("wait", "bundle/reload").code == 0
    after = statuses(fleet, "reload", "pid")
    assert [job for job in JOBS if after[job] == before[job]] == ["web-2", "web-3"]


def test_a_late_crash_is_undone_once_even_if_client_and_server_are_killed(site: Site, tmp_path: Path) -> None:
    fleet, trigger, changed = site.fleet, tmp_path / "crash", tmp_path / "late.json"
    assert apply(fleet, manifest("late", command=["sleep", "1000"]), "--wait").code == 0
    before = statuses(fleet, "late", "pid")
    crashes = ["sh", "-c", f"until test -e {trigger}; do sleep 0.1; done; exit 1"]
    changed.write_text(manifest("late", {"minReadySeconds": 600}, command=crashes))

    client = fleet.background("apply", "-f", str(changed), *GUARDED)
    until(lambda: "has been ready for" in fleet.rmctl("get", "bundle/late", "-o", "json").out)
    client.kill()
    site.server.popen.kill()
    assert (client.wait(), site.server.popen.wait()) == (-signal.SIGKILL, -signal.SIGKILL)
    site.server = fleet.server()
    trigger.touch()

    until(lambda: len(history(fleet, "late")) > 2)
    assert fleet.rmctl("wait", "bundle/late").code == 0
    after = statuses(fleet, "late", "pid")
    assert [job for job in JOBS if after[job] == before[job]] == ["web-2", "web-3"]
    assert repeats(fleet, "late") == [(3, 1), (2, None), (1, None)]


def test_on_failure_undo_needs_no_flag_and_wait_reports_it(site: Site) -> None:
    fleet, update = site.fleet, {"onFailure": "undo", "minReadySeconds": 0}
    assert apply(fleet, manifest("own", update, command=["sleep", "1000"]), "--wait").code == 0

    failed = apply(fleet, manifest("own", update, command=["no-such-program"]), "--wait")

    assert (failed.code, repeats(fleet, "own")) == (8, [(3, 1), (2, None), (1, None)]), failed.err
    assert "bundle/own is being undone: returning to the spec of generation 1, now at generation 3\n" in failed.err


def test_a_repeated_apply_fails_if_its_spec_is_undone_while_it_waits(site: Site, tmp_path: Path) -> None:
    fleet, update, changed = site.fleet, {"minReadySeconds": 0}, tmp_path / "retried.json"
    assert apply(fleet, manifest("retried", update, count=1, command=["sleep", "1000"]), "--wait").code == 0
    changed.write_text(manifest("retried", update, count=1, command=["sleep", "1001"], readiness={"exec": ["false"]}))
    assert fleet.rmctl("apply", "-f", str(changed)).code == 0

    retry = fleet.background("apply", "-f", str(changed), *GUARDED)
    assert fleet.rmctl("undo", "bundle/retried").code == 0

    assert retry.wait() == 8
    assert repeats(fleet, "retried")[0] == (3, 1)


def test_a_timeout_is_undone_and_a_good_change_is_not(site: Site) -> None:
    fleet, update = site.fleet, {"minReadySeconds": 0}
    assert apply(fleet, manifest("slow", update, count=1, command=["sleep", "1000"]), "--wait").code == 0
    good = apply(fleet, manifest("slow", update, count=1, command=["sleep", "1001"]), *GUARDED)
    assert good.code == 0, good.err

    unready = manifest("slow", update, count=1, command=["sleep", "1002"], readiness={"exec": ["false"]})
    failed = apply(fleet, unready, *GUARDED, "--timeout", "1s")

    assert (failed.code, repeats(fleet, "slow")[0]) == (8, (4, 2)), failed.err
    assert "bundle/slow has not reached Ready after 1s" in failed.err


@pytest.mark.needs(*CONTAINER_PROGRAMS)
def test_undo_and_a_higher_count_use_the_digest_of_their_version(engine: container_engine.Site) -> None:
    with a_fleet() as fleet:
        image = f"{engine.registry}/app:latest"
        entry = {
            "image": image,
            "container": {"pull": "always"},
            "command": ["sh", "-c", "busybox grep -q good /version && exec busybox sleep 1000"],
            "stopGraceSeconds": 0,
        }
        engine.push_shell(image, "good")
        fleet.server()
        fleet.agent("box", "--engine", f"unix:{engine.socket}")
        assert apply(fleet, manifest("w", count=1, **entry), "--wait").code == 0
        good = statuses(fleet, "w", "imageDigest")["web"]

        engine.push_shell(image, "broken")
        broken = apply(fleet, manifest("w", {"minReadySeconds": 600}, count=1, env={"A": "1"}, **entry), "--wait")
        assert broken.code == 8, broken.err
        undone = fleet.rmctl("undo", "bundle/w", "--wait")
        assert (undone.code, statuses(fleet, "w", "imageDigest")) == (0, {"web": good}), undone.err

        pid = statuses(fleet, "w", "pid")["web"]
        assert apply(fleet, manifest("w", count=2, **entry), "--wait").code == 0
        assert statuses(fleet, "w", "imageDigest") == {"web": good, "web-2": good}
        assert statuses(fleet, "w", "pid")["web"] == pid
        assert history(fleet, "w")[-1]["images"] == [{"entry": "web", "image": image, "digest": good}]
        assert good[:19] in fleet.rmctl("history", "bundle/w").out
