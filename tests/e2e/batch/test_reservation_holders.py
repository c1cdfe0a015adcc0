"""Reservations, their holders and preemptible jobs, on a real server with two nodes of two stand-in GPUs each."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from typing import Any

import pytest

from rmctl.resources.instants import rfc3339
from tests.support.fleet import Fleet, a_fleet
from tests.support.waiting import until

pytestmark = pytest.mark.night
PAIR = {"requiredCapacity": 0.1, "devices": [{"class": "gpu", "count": 2}]}


class Site:
    def __init__(self, fleet: Fleet) -> None:
        self.fleet = fleet

    def run(self, line: str, *args: str, code: int = 0, stdin: str = "") -> str:
        result = self.fleet.rmctl(*line.split(), *args, stdin=stdin)
        assert result.code == code, result.out + result.err
        return result.out + result.err

    def apply(self, name: str, *, code: int = 0, **entry: Any) -> str:
        job = {"jobName": "j", "command": ["sleep", "1000"], "requirements": PAIR, "stopGraceSeconds": 2, **entry}
        spec = {"pool": "default", "jobs": [job]}
        bundle = {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": name}, "spec": spec}
        return self.run("apply -f - --wait", code=code, stdin=json.dumps(bundle))

    def statuses(self, kind: str, name: str) -> list[Any]:
        items = json.loads(self.fleet.rmctl("get", kind, "-o", "json").out)["items"]
        return [item["status"] for item in items if item["spec"].get("bundle", item["metadata"]["name"]) == name]

    def await_together(self) -> list[str]:
        """Wait until the jobs of `tv` are running in the reservation `r`, and return its nodes."""

        def read() -> tuple[list[str], list[str]]:
            jobs = (job for job in self.statuses("jobs", "tv") if job["phase"] == "running" and job.get("reservation"))
            booked = self.statuses("reservations", "r")[0].get("allocations", ())
            return sorted(job["node"] for job in jobs), sorted(held["node"] for held in booked)

        return until(read, lambda nodes: nodes[0] == nodes[1] != [])[0]


@pytest.fixture
def site() -> Iterator[Site]:
    with a_fleet() as fleet:
        fleet.server()
        site = Site(fleet)
        for node in "ab":
            devices = fleet.directory / f"{node}.json"
            devices.write_text(json.dumps([{"id": f"GPU-{node}{index}", "class": "gpu"} for index in range(2)]))
            fleet.agent(node, "--capacity", "2", "--devices", str(devices))
            site.run(f"wait node/{node}")
        site.run("patch pool/default -p", json.dumps({"spec": {"queue": {"backfill": True}}}))
        yield site


def test_preemptible_work_gives_way_to_a_reservation_and_to_a_drain(site: Site) -> None:
    site.apply("spot", preemptible=True, count=2)
    reserve = "reserve r --gpus 2 --for 2h --holder tv --preempts"
    assert "would preempt spot/primary/j" in site.run(f"{reserve} --dry-run")
    assert "reservation/r booked on" in site.run(reserve)
    site.apply("tv")
    (other,) = {"a", "b"}.difference(site.await_together())
    for line in (f"drain {other} --dry-run", f"drain {other}"):
        assert "is preemptible and fits on no other node, so it returns to the queue" in site.run(line)


def test_a_borrower_stays_preemptible_and_gives_way(site: Site) -> None:
    reserve = "reserve r --gpus 2 --gang 2 --for 2h --preempts --start"
    site.run(reserve, rfc3339(int(time.time()) + 3600))
    site.apply("spot", preemptible=True)
    assert "it gives way to reservation/r at" in site.run("why job/spot/primary/j")
    assert "cannot be protected beyond" in site.run("protect bundle/spot --for 2h", code=3)
    assert "must stay preemptible" in site.apply("spot", code=3)
    site.run("protect bundle/spot --for 10m")
    site.run("protect bundle/spot --clear")
    site.run(reserve, rfc3339(int(time.time()) + 15))
    site.run("wait job/spot/primary/j --for=jsonpath={.status.phase}=pending")
    assert site.statuses("jobs", "spot")[0]["lastExit"]["reason"] == "was preempted for reservation/r"


def test_a_reservation_stays_with_its_holder_through_an_update_a_move_and_a_drain(site: Site) -> None:
    site.run("reserve r --gpus 2 --for 30d --holder tv")
    site.apply("tv", migrationStrategy="overlap")
    (first,) = site.await_together()
    site.apply("tv", migrationStrategy="overlap", env={"A": "1"})
    assert site.await_together() != [first]
    site.run("migrate job/tv/primary/j")
    assert site.await_together() == [first]
    site.run("protect bundle/tv --for 2h")
    site.run(f"drain {first} --timeout 2s", code=8)
    assert site.await_together() == [first]


def test_a_gang_reservation_can_be_preempted_again(site: Site) -> None:
    site.run("reserve r --gpus 2 --gang 2 --for 3d --holder tv --preemptible")
    site.apply("tv", count=2)
    site.run("reserve urgent --gpus 2 --for 1h --preempts")
    site.run("delete reservation/urgent")
    assert site.await_together() == ["a", "b"]
    assert "by preempting reservation/r" in site.run("reserve u2 --gpus 2 --for 1h --preempts --dry-run", code=6)


def test_a_protected_job_outlasts_its_deleted_reservation(site: Site) -> None:
    site.run("reserve r --gpus 2 --for 1h --holder tv")
    site.apply("tv")
    (before,) = site.statuses("jobs", "tv")
    assert "the reservation of job/tv/primary/j ends at" in site.run("protect bundle/tv --for 2h")
    site.run("reserve r --gpus 2 --holder tv --end", rfc3339(int(time.time()) + 15))
    site.run("delete reservation/r")
    site.run("wait job/tv/primary/j --for=jsonpath={.status.reservation}=")
    assert [job["pid"] for job in site.statuses("jobs", "tv")] == [before["pid"]]
