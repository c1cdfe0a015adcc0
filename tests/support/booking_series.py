"""A member who books one short slot after another on a single node, through the API's rules and all controllers."""

from __future__ import annotations

from rmctl.api.http.envelope import read
from rmctl.api.http.operations import batch
from rmctl.api.http.queries import WriteOptions
from rmctl.api.http.services import Caller
from rmctl.resources.instants import rfc3339
from tests.support.elastic_fleet import ElasticFleet
from tests.support.queue_stage import QueueStage

MEMBER = Caller("ana", "member", frozenset({"user--ana"}), has_personal_projects=True)
QUEUE = {
    "backfill": True,
    "fairShare": True,
    "projects": {"*": {"limits": {"gpu": 4}}},
    "memberReservations": {"maxDurationSeconds": 3600, "horizonSeconds": 365 * 86_400, "maxGpuHours": 400},
}


class BookingSeries:
    def __init__(self, fleet: ElasticFleet) -> None:
        self.count = 0
        self._stage = QueueStage(fleet, QUEUE, nodes=0)
        self._stage.join("n1", runs_owners=True)
        self._first_start = int(fleet.clock.time) + 86_400

    def book(self) -> None:
        """Book the next slot, and let the node's and the pool's totals catch up."""
        fleet, name = self._stage.fleet, f"r{self.count}"
        start = rfc3339(self._first_start + 600 * self.count)
        spec = {"pool": "local", "devices": [{"class": "gpu", "count": 1}], "start": start, "durationSeconds": 300}
        metadata = {"name": name, "project": "user--ana"}
        manifest = read({"apiVersion": "rmctl/v1", "kind": "reservation", "metadata": metadata, "spec": spec})
        fleet.write(lambda tx: batch.apply(tx, [manifest], WriteOptions("rmctl", caller=MEMBER)))
        fleet.advance(1)
        assert self._stage.get("reservation", f"user--ana/{name}").status.phase == "booked"
        self.count += 1

    def run_job(self) -> None:
        """Run one short job in the member's project."""
        name = f"user--ana/j{self.count}"
        self._stage.submit(name, timeLimitSeconds=60)
        self._stage.finish(name)
