"""Episodes of image volumes, restore drills and backup repositories."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from tests.simulation.storage import backup_features, drill_features

if TYPE_CHECKING:
    from tests.simulation.workloads.everything_mix import EverythingMix


def drills(mix: EverythingMix) -> None:
    """Restore drills prove the backups."""
    mix.openings.append(partial(mix.later, partial(drill_features.run_drills, mix), 1.0))


def moved_repository(mix: EverythingMix) -> None:
    """`backup.to` changes around the time of a backup."""
    mix.openings.append(partial(backup_features.move_repository, mix))


def empty_backup(mix: EverythingMix) -> None:
    """A drill whose command always succeeds gets a backup without files."""
    mix.world.storage.inspects_copies = True
    mix.openings.append(partial(drill_features.drill_empty_backup, mix))


def image_volumes(mix: EverythingMix) -> None:
    """The images declare a `VOLUME`, one of them below the shared volume's mount point."""
    mix.world.image_volumes |= {"app": ("/cache",), "store": ("/cache", "/shared/data")}
    if "volume" not in mix.traits and "volumes" not in mix.bundle:
        mix.bundle["persistentVolumes"] = True


def shared_repository(mix: EverythingMix) -> None:
    """Another fleet has the same `backup.to`, and its backups are always the newest."""
    mix.world.storage.other_fleet = "staging"


def unmounted_backups(mix: EverythingMix) -> None:
    """The file system of `backup.to` is unmounted for a while, between two scheduled backups."""

    def opening() -> None:
        for is_unmounted in (False, True):
            mix.world.storage.is_unmounted = is_unmounted
            backup_features.back_up_all(mix)
            mix.world.scheduler.sleep(20.0)
        mix.world.storage.is_unmounted = False

    mix.openings.append(opening)
