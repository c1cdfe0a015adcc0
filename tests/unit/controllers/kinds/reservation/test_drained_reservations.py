"""A reservation moves off a drained node, or reports that it is unusable there."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from rmctl.controllers.fleet import drains
from rmctl.controllers.kinds.reservation.reports import RETRY_SECONDS
from tests.support.reservation_world import ReservationWorld


def test_a_reservation_reports_its_drained_node_until_it_is_uncordoned(tmp_path: Path) -> None:
    with closing(ReservationWorld(tmp_path, a=1)) as world:
        world.reserve("night", 1)
        world.settle()
        world.store.write(lambda tx: drains.request(tx, "a", {}))
        world.settle()
        fault = "a is closed for maintenance until an operator uncordons it"
        message = f"is active on a, but {fault}; it moves as soon as other capacity fits"
        assert world.condition_tuple("night") == ("False", "Degraded", message)
        world.store.write(lambda tx: drains.reopen(tx, "a", "rebooted"))
        world.clock.time += RETRY_SECONDS
        world.run_due()
        assert (world.condition_tuple("night"), world.places("night")) == (
            ("True", "Active", "is active on a"),
            ["a-0"],
        )


def test_a_reservation_leaves_a_drained_node_without_stopping_its_job_or_changing_its_end(tmp_path: Path) -> None:
    with closing(ReservationWorld(tmp_path, a=1)) as world:
        world.reserve("night", 1, durationSeconds=3600)
        world.settle()
        assert world.job("train", "night", "a-0")
        end = world.find("night").status.end
        world.node("b", 1)
        world.settle(60)
        world.store.write(lambda tx: drains.request(tx, "a", {}))
        world.run_due()
        assert (world.places("night"), world.find("night").status.end, world.stopping_jobs()) == (["b-0"], end, [])
        assert world.job("train-moved", "night", "b-0")
