"""A reservation stays on a drained node, and says that no job can use it there."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from rmctl.controllers.kinds.reservation.controller import RETRY_SECONDS
from rmctl.store.moving import drains
from tests.support.reservation_world import ReservationWorld


def test_a_reservation_names_its_drained_node_until_that_is_uncordoned(tmp_path: Path) -> None:
    with closing(ReservationWorld(tmp_path, a=1)) as world:
        world.reserve("night", 1)
        world.settle()
        world.store.write(lambda tx: drains.request(tx, "a", {}))
        world.settle()
        assert world.says("night") == (
            "True",
            "Active",
            "is active on a; no job can use it on a until `rmctl uncordon a`",
        )
        world.store.write(lambda tx: drains.reopen(tx, "a", "rebooted"))
        world.clock.time += RETRY_SECONDS
        world.run_due()
        assert (world.says("night"), world.places("night")) == (("True", "Active", "is active on a"), ["a-0"])
