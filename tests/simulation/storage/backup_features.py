"""Backups that stop several jobs, and `restoreAfterSeconds`, for the `backups` group."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from rmctl.controllers.fleet.volumes import requests as volume_requests
from rmctl.resources.canonical_json import Document
from rmctl.resources.names import Ref
from rmctl.store.db.transaction import Tx
from tests.simulation import stories
from tests.simulation.storage import compose_features
from tests.simulation.storage.volume_mix import BACKUP_SECRET, SHARED
from tests.simulation.workloads.features import Feature, register

if TYPE_CHECKING:
    from tests.simulation.storage.volume_mix import VolumeMix

TRAITS: list[Feature] = []
ACTIONS: list[Feature] = []
POLICY = {"to": "/backups", "secret": BACKUP_SECRET}


@register(TRAITS, 0.6, requires=("image",), excludes=("overlap", "handover", "volume", "host_directory"))
def web_with_data(mix: VolumeMix) -> None:
    """Each job of `web` has a volume of its own."""
    mix.web["container"]["volumes"] = {"/data": "data"}
    mix.traits.add("volume")


@register(TRAITS, 0.25)
def run_on_the_volume(mix: VolumeMix) -> None:
    mounts, script = {"volumes": {"/shared": "shared"}}, {"exits": mix.pick(15, 30), "code": 0}
    mix.add_entry("import", image="import:1", container=mounts, runToCompletion=True, parameters=script)


def back_up_in_the_end(mix: VolumeMix) -> None:
    """If faults and other operations have prevented every backup, take one of the fleet that they leave behind."""

    def finale() -> None:
        is_protected = any(job.status.protection for job in mix.world.watcher.jobs.values())
        if not (mix.world.counts["backups"] or is_protected):
            mix.begin("backup")

    mix.finales.append(finale)


@register(ACTIONS, 10)
def back_up_all(mix: VolumeMix) -> None:
    """Every volume's `stop` backup is due at the same time, as with the default schedule."""
    volumes = mix.world.data_laws.volumes.values()
    # Admission, which these writes bypass, refuses a backup policy for an image's VOLUME.
    refs = [volume.ref for volume in volumes if volume.status.has_data and not volume.image_job]
    for ref in refs:
        mix.request(partial(_begin_backup, ref, {"backup": POLICY | {"stop": True}}))


def move_repository(mix: VolumeMix) -> None:
    mix.request(partial(_begin_backup, SHARED, {"backup": POLICY}))
    mix.world.scheduler.sleep(mix.pick(0.1, 0.5, 6.0))
    mix.request(partial(stories.put, SHARED, {"backup": POLICY | {"to": "/other", "stop": mix.pick(True, False)}}))
    mix.world.scheduler.sleep(6.0)


def _begin_backup(ref: Ref, spec: Document, tx: Tx) -> None:
    stories.put(ref, spec, tx)
    volume_requests.begin(tx, ref, "backup", automatic=True)


@register(ACTIONS, 8)
def outlast_restore_delay(mix: VolumeMix) -> None:
    """The volume's node is lost for a while. Its jobs may be stopped, or have started before they were to be fenced."""
    world = mix.world
    for entry in mix.bundle["jobs"]:
        if "/shared" in entry.get("container", {}).get("volumes", {}):
            entry["onDisconnect"] = "stop"
    mix.apply()
    mix.request(partial(_begin_backup, SHARED, {"backup": POLICY, "restoreAfterSeconds": 1}))
    world.scheduler.sleep(6.0)
    volume = world.data_laws.volumes.get(SHARED.name)
    node = None if volume is None else world.find_node(volume.node or "")
    if node is None:
        return
    is_stopped = mix.pick(True, False, False)
    if is_stopped:
        compose_features.set_active(mix, active=False)
        world.scheduler.sleep(4.0)
    node.link.cut()
    world.disturb()
    world.scheduler.sleep(world.lost_seconds + 15)
    node.link.restore()
    world.disturb()
    if is_stopped:
        compose_features.set_active(mix, active=True)
