"""The features of the `compose` profile: those of `mixed`, `after`, private networks, volumes and permissions."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from rmctl.controllers.kinds.node.phases import LOST_ANNOTATION
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from tests.simulation.batch import dependency_features
from tests.simulation.workloads import features
from tests.simulation.workloads.features import register
from tests.simulation.workloads.mix import BUNDLE

if TYPE_CHECKING:
    from tests.simulation.workloads.mix import Mix

PERMISSION = "NET_ADMIN"
"""Every agent but the first grants this."""
VOLUME = "shared"
TRAITS = [*features.TRAITS, *dependency_features.TRAITS]
ACTIONS = [*features.ACTIONS, *dependency_features.ACTIONS]


def _add_container(mix: Mix, name: str, container: Document | None = None, **fields: Any) -> Document:
    entry = mix.add_entry(name, **{"image": f"{name}:1", "container": container or {}, "parameters": {}, **fields})
    if mix.pick(True, False):
        mix.updated.append(entry)
    return entry


def _mounting(mix: Mix) -> list[Document]:
    return [entry for entry in mix.bundle["jobs"] if "/shared" in entry.get("container", {}).get("volumes", {})]


def set_active(mix: Mix, *, active: bool) -> None:
    """Run `rmctl start` or `rmctl stop --now` for the bundle."""

    def write(tx: Tx) -> None:
        fields = {"active": active} | ({} if active else {"restartedAt": rfc3339(tx.now)})
        for job in resources.list_all(tx, "job"):
            if job.project == BUNDLE.project and not (job.deleting or job.spec.node_service):
                resources.replace(tx, job, document=job.document | fields)

    mix.world.client.write(write)


# Traits


@register(TRAITS, 0.85, excludes=("overlap",))
def private(mix: Mix) -> None:
    mix.bundle["network"] = "private"
    _add_container(mix, "cache")


@register(TRAITS, 0.5)
def bundle_volume(mix: Mix) -> None:
    mix.bundle["volumes"] = [VOLUME]
    _add_container(mix, "store", {"volumes": {"/shared": VOLUME}})
    mix.traits.add("volume")
    mix.draw_volume_lifetime()


@register(TRAITS, 0.5, requires=("bundle_volume",))
def seeded_volume(mix: Mix) -> None:
    """One job fills the volume, and another then reads it."""
    exits = {"exits": mix.pick(1, 4), "code": 0}
    _add_container(mix, "seed", {"volumes": {"/shared": VOLUME}}, runToCompletion=True, parameters=exits)
    _add_container(mix, "reader", {"volumes": {"/shared": f"{VOLUME}:ro"}}, after={"seed": "completed"})


@register(TRAITS, 0.3)
def permission(mix: Mix) -> None:
    _add_container(mix, "vpn", {"capAdd": [PERMISSION]})


# Actions


@register(ACTIONS, 8, requires=("private",))
def drain_replica(mix: Mix) -> None:
    if (running := mix.pick_process()) is not None:
        mix.movers.drain([running[0].name])
        mix.later(lambda: mix.movers.uncordon(running[0].name), seconds=mix.pick(4.0, 20.0))


@register(ACTIONS, 3, requires=("private",))
def toggle_network(mix: Mix) -> None:
    with mix.temporarily(mix.bundle, "network", None):
        mix.apply()


@register(ACTIONS, 6)
def node_goes_silent(mix: Mix) -> None:
    """A node with jobs is unreachable until it is lost, and an operator may declare it lost before it returns."""
    if (running := mix.pick_process()) is None:
        return
    node, world = mix.world.node(running[0].name), mix.world

    def declare_lost(tx: Tx) -> None:
        stored = resources.get(tx, Ref("node", node.name))
        if stored.status.phase in ("silent", "lost"):
            resources.replace(tx, stored, annotations={**stored.annotations, LOST_ANNOTATION: rfc3339(tx.now)})

    node.link.cut()
    world.disturb()
    if mix.pick(True, False):
        world.client.abandoned.add(node.name)
        mix.later(lambda: world.client.write(declare_lost), seconds=mix.pick(14.0, world.lost_seconds + 2))
    mix.later(node.link.restore, seconds=world.lost_seconds + mix.pick(0, 3, 8))


@register(ACTIONS, 3)
def stop_and_start(mix: Mix) -> None:
    set_active(mix, active=False)
    mix.later(lambda: set_active(mix, active=True))


@register(ACTIONS, 4, requires=("bundle_volume",))
def rename_store(mix: Mix) -> None:
    """The job is replaced by one with another name, which must find the same data."""
    entry = next(entry for entry in mix.bundle["jobs"] if entry["jobName"].startswith("store"))
    entry["jobName"] = f"store{mix.next_version()}"
    mix.apply()


@register(ACTIONS, 8, requires=("bundle_volume",))
def unmount_volume(mix: Mix) -> None:
    """No job mounts the volume any more. It may also be deleted, and may be mounted again."""
    entries = _mounting(mix)
    mounts = [entry["container"].pop("volumes") for entry in entries]
    mix.bundle["volumes"] = mix.pick([], [], mix.bundle["volumes"])
    mix.apply()
    if entries and mix.pick(True, False):
        mix.world.scheduler.sleep(mix.pick(0.0, 2.0, 8.0))
        for entry, volumes in zip(entries, mounts, strict=True):
            entry["container"]["volumes"] = volumes
        mix.bundle["volumes"] = [VOLUME]
        mix.apply()


@register(ACTIONS, 5, requires=("bundle_volume",))
def unmount_while_offline(mix: Mix) -> None:
    """The bundle is stopped, so a volume's deletion does not have to wait for its unreachable node."""
    set_active(mix, active=False)
    mix.world.scheduler.sleep(4.0)
    for node in [node for node in mix.world.nodes if node.machine.volumes.by_name][:1]:
        node.link.cut()
        if node.session is not None:
            node.session.reset()
        mix.world.disturb()
        mix.later(node.link.restore, seconds=10.0)
    unmount_volume(mix)
    set_active(mix, active=True)


@register(ACTIONS, 3, requires=("bundle_volume",))
def recreate_bundle(mix: Mix) -> None:
    world = mix.world
    world.client.write(lambda tx: resources.request_deletion(tx, resources.get(tx, BUNDLE)))
    while world.client.write(lambda tx: getattr(resources.find(tx, BUNDLE), "deleting", False)) is not False:
        world.scheduler.sleep(1.0)
    mix.apply()


@register(ACTIONS, 3, requires=("private",))
def add_capability(mix: Mix) -> None:
    entry = next(entry for entry in mix.bundle["jobs"] if entry["jobName"] == "cache")
    with mix.temporarily(entry["container"], "capAdd", [PERMISSION]):
        mix.apply()
