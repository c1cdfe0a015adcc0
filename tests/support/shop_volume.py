"""The shop bundle's database volume, with its copies, backups and operations."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from rmctl.api.http.operations.diagnosis import describe_volumes
from rmctl.cli import diagnosis
from rmctl.controllers.fleet.volumes import requests as volume_requests
from rmctl.resources.kinds.volume import Action, Operation, VolumeStatus
from rmctl.resources.records.effect import Rejected
from rmctl.store import queue, resources
from rmctl.store.db.transaction import Tx
from tests.support.cli_runs import CliResult
from tests.support.copies import FakeCopy
from tests.support.elastic_fleet import ElasticFleet, ref_of
from tests.support.shop_bundle import DB, deploy, service

PG = "volume/shop/pg_data"
BACKUP = {"to": "/backups", "secret": "backups"}
DATA = frozenset({1, 2, 3})
YEARLY = {**BACKUP, "schedule": {"cron": "0 0 1 6 *"}, "maxAgeHours": 9000}
WEEK = 7 * 86_400
Rmctl = Callable[..., CliResult]


def shop(fleet: ElasticFleet, *others: Any, persistent: bool = True, **fields: Any) -> None:
    deploy(fleet, service("db", "pg_data", **fields), *others, volumes=["pg_data"], persistentVolumes=persistent)


def shop_with_data(fleet: ElasticFleet, *others: Any, **options: Any) -> None:
    """Run the database on `a`, write to it, and add the node `b`."""
    shop(fleet, *others, **options)
    mounted(fleet).writes = DATA
    fleet.join("b")


def mounted(fleet: ElasticFleet) -> FakeCopy:
    status = fleet.get(DB).status
    agent = fleet.agents[status.node]
    (start,) = {start.instance: start for start in agent.starts if start.instance == status.instance_id}.values()
    return agent.copies.by_name[start.mounts["pg_data"].copy.name]


def copies(fleet: ElasticFleet, name: str = PG) -> list[tuple[str, str]]:
    return [(copy.node, copy.state) for copy in fleet.get(name).status.copies]


def run(fleet: ElasticFleet, action: Action, **options: Any) -> Operation:
    operation = fleet.store.write(lambda tx: volume_requests.begin(tx, ref_of(PG), action, **options))
    fleet.advance(3)
    return fleet.get(PG).status.find_operation(operation.id)


def set_status(fleet: ElasticFleet, status: VolumeStatus) -> None:
    """Put back a status from before a restore of the server's database."""

    def write(tx: Tx) -> None:
        resources.replace_status(tx, resources.get(tx, ref_of(PG)), status.model_copy(update={"epoch": -1}))
        queue.enqueue(tx, ref_of(PG))

    fleet.write(write)
    fleet.advance(3)


def failing(condition: Callable[[Any], bool]) -> Callable[..., Rejected | None]:
    return lambda _, command: Rejected("disk full") if condition(command.request) else None


def doctor(fleet: ElasticFleet) -> list[str]:
    return [finding.told for finding in diagnosis.volumes(fleet.store.write(describe_volumes))]
