"""A plain `apply --wait` is watched, and a release that has failed falls back, with real processes."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx2
import pytest

from tests.support.builders import a_bundle, a_job_entry
from tests.support.fleet import CliResult, Fleet, a_fleet
from tests.support.html_pages import Page
from tests.support.http_serving import a_document
from tests.support.waiting import until

NOTE_START = 'echo "$RM_JOB $VERSION" >>"$STARTS"'


@pytest.fixture(scope="module")
def fleet() -> Iterator[Fleet]:
    with a_fleet() as fleet:
        fleet.server()
        fleet.agent("n1", "--capacity", "4")
        yield fleet


class Shop:
    def __init__(self, fleet: Fleet, directory: Path, name: str) -> None:
        self.fleet, self.name, self._starts = fleet, name, directory / "starts"

    def entry(self, name: str, version: int, script: str = "exec sleep 1000", **fields: Any) -> Any:
        env = {"VERSION": str(version), "STARTS": str(self._starts)}
        command = ["sh", "-c", f"{NOTE_START}; {script}"]
        return a_job_entry(name, command=command, env=env, requirements={"requiredCapacity": 0.1}, **fields)

    def apply(self, *entries: Any) -> CliResult:
        manifest = a_document("bundle", self.name, a_bundle(*entries, pool="default"))
        return self.fleet.rmctl("apply", "-f", "-", "--wait", stdin=json.dumps(manifest))

    def get(self) -> Any:
        return json.loads(self.fleet.rmctl("get", f"bundle/{self.name}", "-o", "json").out)

    def starts(self) -> list[tuple[str, int]]:
        lines = map(str.split, self._starts.read_text().splitlines())
        return [(job.rpartition("/")[2], int(version)) for job, version in lines]

    def versions_of(self, job: str) -> list[int]:
        return [version for name, version in self.starts() if name == job]


def test_a_crashing_worker_takes_the_whole_release_back_and_the_old_file_restarts_nothing(fleet: Fleet, tmp_path: Path):
    shop = Shop(fleet, tmp_path, "shop")

    def release(version: int, worker: str = "exec sleep 1000") -> CliResult:
        report = shop.entry("report", version, "true", schedule={"cron": "* * * * *"})
        return shop.apply(shop.entry("web", version), shop.entry("worker", version, worker, count=3), report)

    assert release(1).code == 0
    failed = release(2, "sleep 3; exit 1")
    assert failed.code == 8
    assert "another failure will make it fall back" in failed.err
    versions = "shop/primary/web, shop/primary/worker are running generation 1, while generation 2 is wanted"
    until(lambda: fleet.rmctl("get", "bundle/shop").out, lambda text: versions in text)
    assert versions in " ".join(fleet.rmctl("why", "bundle/shop").out.split())
    with fleet.opened("bundle/shop") as url, httpx2.Client(follow_redirects=True, trust_env=False) as browser:
        assert versions in Page(browser.get(url, headers={"Accept": "text/html"}).text).text
    assert shop.get()["spec"]["jobs"][0]["env"]["VERSION"] == "2"
    until(lambda: (shop.versions_of("web"), shop.versions_of("worker")), lambda seen: seen == ([1, 2, 1], [1, 2, 2, 1]))
    assert {job for job, version in shop.starts() if version == 2} == {"web", "worker"}
    assert fleet.rmctl("get", "job/shop/primary/report", "-o", "jsonpath={.spec.env.VERSION}").out.strip() == "1"

    assert release(2, "sleep 3; exit 1").code == 8
    assert release(1).code == 0
    assert (shop.versions_of("web"), shop.versions_of("worker-2")) == ([1, 2, 1], [1])
    assert release(3).code == 0
    assert [shop.versions_of(job)[-1] for job in ("web", "worker", "worker-2", "worker-3")] == [3] * 4


@pytest.mark.night
def test_a_lone_job_that_crashes_once_stays_on_the_new_version(fleet: Fleet, tmp_path: Path):
    shop = Shop(fleet, tmp_path, "once")
    assert shop.apply(shop.entry("web", 1)).code == 0
    assert shop.apply(shop.entry("web", 2, f"mkdir {tmp_path}/crashed && exit 1; exec sleep 1000")).code == 8
    until(shop.get, lambda bundle: bundle["status"]["rollout"]["phase"] == "idle")
    assert shop.versions_of("web") == [1, 2, 2]


@pytest.mark.night
@pytest.mark.timeout(300)
def test_a_revert_to_a_proven_version_stays_during_an_outage(fleet: Fleet, tmp_path: Path):
    shop = Shop(fleet, tmp_path, "revert")
    script = f"test -e {tmp_path}/outage && exit 1; sleep 62; touch {tmp_path}/proven; exec sleep 1000"
    assert shop.apply(shop.entry("web", 1, script)).code == 0
    until((tmp_path / "proven").exists, timeout=120)
    assert shop.apply(shop.entry("web", 2)).code == 0
    (tmp_path / "outage").touch()
    assert shop.apply(shop.entry("web", 1, script)).code == 8
    until(lambda: shop.versions_of("web"), lambda versions: len(versions) >= 5)
    assert shop.versions_of("web")[:5] == [1, 2, 1, 1, 1]
