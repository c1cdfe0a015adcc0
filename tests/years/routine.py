"""The weekly routine of a small fleet, on the real controllers and a fake clock."""

from __future__ import annotations

from collections import Counter
from typing import Any

from rmctl.controllers.fleet.retention import CHORES
from rmctl.controllers.planning.improvement.sweep import ImprovementSweeper
from rmctl.controllers.runtime.housekeeping import Housekeeping, Retention
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.resources.status.health import health_of
from rmctl.store.auth.secrets import SecretFiles
from tests.support.builders import a_bundle, a_job_entry
from tests.support.elastic_fleet import FIXED, ElasticFleet, a_tier
from tests.support.owners import AppUser

HOUR, DAY = 3600, 86_400
NIGHTLY = {"cron": "0 3 * * *"}
WEB, CRON, DATABASE = "job/shop/primary/web", "job/report/primary/run", "job/data/primary/db"
VOLUME = "volume/data/primary/pg_data"
RETAINED_REVISIONS = 1000
"""This fleet would need years to reach the default."""


class Routine:
    def __init__(self, fleet: ElasticFleet, secrets: SecretFiles) -> None:
        self.fleet = fleet
        self._user = AppUser(fleet, secrets)
        self._housekeeping = Housekeeping(fleet.store, fleet.clock, Retention(RETAINED_REVISIONS), CHORES, secrets)
        self._planner = ImprovementSweeper(fleet.store, fleet.clock, fleet.manager.fleet)
        self._seen: set[tuple[str, str]] = set()
        self._week = 0

    @property
    def server_parts(self) -> tuple[object, ...]:
        fleet = self.fleet
        return fleet.manager, fleet.facts, fleet.audit, fleet.boot_watch, self._planner, self._user.reconciler

    def count_activities(self) -> Counter[str]:
        return Counter(activity for activity, _ in self._seen)

    def set_up(self) -> None:
        """Only the web server is too large for the fixed node, so it runs on spot instances."""
        fleet, user = self.fleet, self._user
        fleet.secrets["default", "backups", "password"] = "hunter2"
        tiers = [FIXED, a_tier(launchMode="spot")]
        user.apply("pool/local", {"tiers": tiers, "disruption": {"improve": ["outdated"]}})
        fleet.join("own", 1)
        database = _bundle("db", image="db:1", container={"volumes": {"/data": "pg_data"}})
        user.apply("bundle/data", {**database, "volumes": ["pg_data"], "persistentVolumes": True})
        fleet.apply(VOLUME, {"backup": {"to": "/backups", "secret": "backups", "schedule": NIGHTLY}})
        user.apply("bundle/report", _bundle("run", schedule=NIGHTLY))

    def run_week(self) -> None:
        self._week += 1
        for activity in (
            self._deploy,
            self._replace_child,
            self._reclaim_with_notice,
            self._crash,
            self._reclaim_without_notice,
            self._run_batch_job,
            self._deploy,
        ):
            activity()
            self._pass_night()
        for name in ("pool/local", "bundle/shop", "bundle/data", "bundle/report", "app/previews", VOLUME):
            assert health_of(self.fleet.get(name)).status == "True", self.fleet.why(name)
        self._seen.add(("database instance", self._status(DATABASE).instance_id))

    def _deploy(self) -> None:
        old = self.fleet.get(WEB) and self._status(WEB).instance_id
        self._user.apply("bundle/shop", _bundle("web", 2, image=f"web:{self.fleet.clock.time:.0f}"))
        self._seen.add(("deploy", self._await_new_web(old).instance_id))

    def _replace_child(self) -> None:
        name = f"preview-{self._week}"
        self._user.apply("app/previews", {"own": {f"bundle/{name}": _bundle("web")}, "prune": ["bundle"]})
        assert self._status(f"job/{name}/primary/web").phase == "running"
        self._seen.add(("child", name))

    def _reclaim_with_notice(self) -> None:
        old = self._status(WEB)
        machine = self.fleet.agents[old.node].machine
        self.fleet.facts.notice(old.node, {"deadline": rfc3339(self.fleet.clock.time + 120)})
        self.fleet.advance(120, 15)
        self.fleet.cloud.end(machine.id)
        self._seen.add(("spot replacement", self._await_new_web(old.instance_id).node))

    def _reclaim_without_notice(self) -> None:
        old = self._status(WEB)
        self.fleet.cloud.end(self.fleet.agents[old.node].machine.id)
        self.fleet.advance(120, 60)
        self.fleet.audit.settle()
        self._seen.add(("spot replacement", self._await_new_web(old.instance_id).node))

    def _crash(self) -> None:
        old = self._status(WEB).instance_id
        self.fleet.exit(WEB, 1)
        self._seen.add(("restart", self._await_new_web(old).instance_id))

    def _run_batch_job(self) -> None:
        name = f"batch-{self._week}"
        self._user.apply(f"bundle/{name}", _bundle("run"))
        self.fleet.exit(f"job/{name}/primary/run", 0)
        assert self._status(f"job/{name}/primary/run").phase == "completed"
        self._user.delete(f"bundle/{name}")
        self._seen.add(("batch job", name))

    def _pass_night(self) -> None:
        fleet = self.fleet
        fleet.advance(HOUR, HOUR / 2)
        until_three = (3 * HOUR - fleet.clock.time) % DAY
        fleet.advance(until_three, until_three)
        fleet.wait(lambda: self._status(CRON).phase == "running", 10)
        self._seen.add(("cron run", self._status(CRON).instance_id))
        fleet.exit(CRON, 0)
        fleet.advance(HOUR, HOUR / 2)
        self._seen.add(("backup", self._status(VOLUME).last_backup.id))
        self._user.advance(1)
        self._planner.step()
        fleet.boot_watch.poll()
        self._housekeeping.run_due()

    def _await_new_web(self, old_instance: str | None) -> Any:
        for _ in range(100):
            status = self._status(WEB)
            if status.phase == "running" and status.instance_id != old_instance:
                return status
            self.fleet.advance(10, 10)
        raise AssertionError(self.fleet.why(WEB))

    def _status(self, name: str) -> Any:
        return self.fleet.get(name).status


def _bundle(job: str, vcpu: float = 0.1, **fields: Any) -> Document:
    return a_bundle(a_job_entry(job, requirements={"requiredCapacity": vcpu}, **fields))
