"""The `volumes` workload: a database with volumes that are backed up, moved, replaced, deleted and forgotten."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from rmctl.controllers.fleet import drains
from rmctl.controllers.fleet.volumes import requests as volume_requests
from rmctl.controllers.fleet.volumes.requests import VolumeRefused
from rmctl.resources.kinds.volume import Action, VolumeStatus
from rmctl.resources.names import Ref
from rmctl.store import queue, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import NotFound
from tests.simulation.storage import compose_features
from tests.simulation.workloads.features import Feature, register
from tests.simulation.workloads.mix import BUNDLE, Mix

TRAITS: list[Feature] = []
ACTIONS: list[Feature] = []
SHARED = Ref("volume", "b0.primary.shared", "default")
OWN = Ref("volume", "b0.primary.index.own", "default")
BACKUP_SECRET = "backups"


class VolumeMix(Mix):
    features = sys.modules[__name__]

    def draw_traits(self) -> None:
        self.bundle["volumes"] = ["shared"]
        self.store = self.add_entry(
            "store", image="store:1", container={"volumes": {"/shared": "shared"}}, parameters={}
        )
        self.updated.append(self.store)
        self.pool["retiredVolumeDays"] = self.pick(0.0002, 7)
        self.statuses: list[VolumeStatus] = [VolumeStatus()]
        """Earlier statuses of the shared volume, as a backup of the server would have them."""
        self.finales.append(self._resolve_volumes)
        super().draw_traits()
        self.draw_volume_lifetime()

    def await_startup(self) -> None:
        if "backups" in self.traits:
            policy = {"to": "/backups", "secret": BACKUP_SECRET, "stop": self.pick(True, False)}
            automatic = {"restoreAfterSeconds": 1} if self.store["onDisconnect"] == "stop" else {}
            self.request(lambda tx: _set_spec(tx, {"backup": policy, **automatic}))
        super().await_startup()

    def request(self, work: Callable[[Tx], object]) -> None:
        def write(tx: Tx) -> None:
            with suppress(VolumeRefused, NotFound):
                work(tx)

        self.world.client.write(write)

    def begin(self, action: Action, **options: Any) -> None:
        self.request(lambda tx: volume_requests.begin(tx, SHARED, action, **options))
        if (volume := self.world.data_laws.volumes.get(SHARED.name)) is not None:
            self.later(
                lambda: self.statuses.append(self.world.data_laws.volumes[volume.name].status), self.pick(0.1, 1.0, 3.0)
            )

    def pick_node(self) -> str | None:
        return self.pick(None, *(node.name for node in self.world.nodes))

    def _resolve_volumes(self) -> None:
        """Do what the conditions ask for, after which every job must be running."""

        def resolve(tx: Tx) -> None:
            for volume in resources.list_all(tx, "volume"):
                if volume.status.unclaimed or (volume.status.state == "Lost" and not volume.image_job):
                    chosen = next((copy.id for copy in reversed(volume.status.unclaimed)), None)
                    volume_requests.begin(tx, volume.ref, "adopt" if chosen else "reset", copy_id=chosen)

        def gather(tx: Tx) -> None:
            if len({volume.node for volume in resources.list_all(tx, "volume") if not volume.image_job} - {None}) > 1:
                volume_requests.begin(tx, SHARED, "move")

        for node in list(self.world.nodes) if self.world.groups else ():  # other groups' drains leave cordons behind
            self.movers.uncordon(node.name)
        laws = self.world.data_laws
        for step in (resolve, gather):
            self.request(step)
            while any(each.status.operation and not laws.awaits_blocked_update(each) for each in laws.volumes.values()):
                self.world.scheduler.sleep(2.0)
        laws.has_operator_acted = True


def _set_spec(tx: Tx, document: dict[str, Any]) -> None:
    volume = resources.find(tx, SHARED)
    if volume is None:
        resources.create(tx, SHARED, document)
    else:
        resources.replace(tx, volume, document=document)


@register(TRAITS, 0.75)
def persistent(mix: Mix) -> None:
    mix.bundle["persistentVolumes"] = True
    mix.world.data_laws.persistent.add(SHARED.name)


@register(TRAITS, 0.7, requires=("persistent",))
def backups(_mix: Mix) -> None:
    """The volume is applied with a backup policy."""


@register(TRAITS, 0.5)
def private(mix: Mix) -> None:
    mix.bundle["network"] = "private"


@register(TRAITS, 0.5)
def second_volume(mix: VolumeMix) -> None:
    """A second user has a volume of its own, which has to move with the shared one."""
    mix.add_entry("index", image="index:1", container={"volumes": {"/shared": "shared", "/own": "own"}}, parameters={})
    mix.world.data_laws.persistent |= {OWN.name} if "persistent" in mix.traits else set()


@register(ACTIONS, 8)
def move(mix: VolumeMix) -> None:
    mix.begin("move", node=mix.pick_node())


@register(ACTIONS, 4)
def drain_with_volumes(mix: Mix) -> None:
    if (running := mix.pick_process("store")) is not None:
        name, document = running[0].name, {"moveVolumes": True, "whenEmpty": "keep", "timeoutMs": 30_000}
        mix.world.client.write(lambda tx: drains.request(tx, name, document))
        mix.later(lambda: mix.movers.uncordon(name), seconds=mix.pick(4.0, 20.0))


@register(ACTIONS, 8, requires=("backups",))
def back_up(mix: VolumeMix) -> None:
    mix.begin("backup")


@register(ACTIONS, 5, requires=("backups",))
def restore(mix: VolumeMix) -> None:
    back_up(mix)
    mix.world.scheduler.sleep(5.0)
    action, node = mix.pick("restore", "restore", "verify"), mix.pick_node()
    if action == "restore" and "second_volume" in mix.traits:
        _restore_bundle(mix, node)
    else:
        mix.begin(action, node=node)


def _restore_bundle(mix: VolumeMix, node: str | None) -> None:
    """Both volumes are restored together. If either has no backup by then, neither may switch."""

    def back_up_own(tx: Tx) -> None:
        resources.replace(tx, resources.get(tx, OWN), document={"backup": {"to": "/backups", "secret": BACKUP_SECRET}})
        volume_requests.begin(tx, OWN, "backup")

    mix.request(back_up_own)
    mix.world.scheduler.sleep(3.0)
    mix.request(lambda tx: volume_requests.restore_bundle(tx, BUNDLE, node=node))


@register(ACTIONS, 3)
def reset(mix: VolumeMix) -> None:
    mix.begin("reset", node=mix.pick_node())


@register(ACTIONS, 3)
def adopt(mix: VolumeMix) -> None:
    mix.begin("adopt")


@register(ACTIONS, 3)
def abort_move(mix: VolumeMix) -> None:
    move(mix)
    mix.later(lambda: mix.request(lambda tx: volume_requests.abort(tx, SHARED)), mix.pick(0.2, 1.5, 3.0))


@register(ACTIONS, 2)
def delete_retired_copies(mix: VolumeMix) -> None:
    def delete(tx: Tx) -> None:
        for copy in (copy for copy in resources.get(tx, SHARED).status.copies if copy.state == "retired"):
            mix.world.data_laws.deleted.add(copy.id)
            volume_requests.delete(tx, SHARED, copy.id)

    mix.request(delete)


@register(ACTIONS, 4)
def lose_node(mix: VolumeMix) -> None:
    """A node is cut off, and may be declared lost. The volume may then be replaced before the node returns."""
    compose_features.node_goes_silent(mix)
    action = mix.pick("reset", "restore")
    mix.later(lambda: mix.begin(action), seconds=mix.pick(16.0, mix.world.lost_seconds + 3))


@register(ACTIONS, 4, requires=("persistent",))
def rewind_server(mix: VolumeMix) -> None:
    """The volume's status goes back to that of a backup of the server, or of a new server."""
    status = mix.pick(*mix.statuses).model_copy(update={"epoch": -1})

    def rewind(tx: Tx) -> None:
        resources.replace_status(tx, resources.get(tx, SHARED), status)
        queue.enqueue(tx, SHARED)

    mix.world.data_laws.rewind(SHARED.name)
    mix.request(rewind)
    mix.world.data_laws.rewind(SHARED.name)


@register(ACTIONS, 2)
def release(mix: Mix) -> None:
    mix.release()


register(ACTIONS, 3)(compose_features.recreate_bundle)
register(ACTIONS, 2)(compose_features.rename_store)
register(ACTIONS, 2)(compose_features.stop_and_start)
