"""The tiny fleets that are searched, each with the events and promises that are meaningful for it."""

from __future__ import annotations

from functools import partial
from typing import Any

from rmctl.resources.canonical_json import Document
from tests.explore import events, promises
from tests.explore.scene import Fleet, Scene
from tests.simulation.storage.backup_features import POLICY

DEFAULT_DISCONNECT_SECONDS = (15, 60)
SERVICE_ALWAYS = (promises.protection_holds, promises.failed_version_does_not_spread)
SERVICE_HEALED = (promises.service_returns, promises.good_version_arrives)
RELEASES = "update update-crash update-nofit undo"
PORT = {"requiredHostPorts": ["80/tcp"]}
ONE_PER_NODE = {"requiredCapacity": 3}
NO_RETRY = {"onRuntimeFailure": "drop"}


def a_service(name: str = "web", needs: Document | None = None, **fields: Any) -> Document:
    entry = {"jobName": name, "command": ["run"], "parameters": {"version": "good-1"}}
    return {"jobs": [entry | {"requirements": {"requiredCapacity": 1, **(needs or {})}} | fields]}


def finite_work(name: str, needs: Document | None = None, **fields: Any) -> Document:
    """It runs until an event ends it."""
    return a_service(name, needs, parameters={"version": "good-1", "seconds": events.DAY_SECONDS}, **fields)


def set_up_backups(scene: Scene) -> None:
    for volume in list(scene.world.data_laws.volumes.values()):
        scene.world.data_laws.persistent.add(volume.name)
        scene.patch(volume.ref, {"spec": {"backup": POLICY | {"stop": True}}})


service_fleet = partial(Fleet, always=SERVICE_ALWAYS, once_healed=SERVICE_HEALED)
finite_fleet = partial(
    Fleet,
    events="update drain0 pause0 finish0 finish1 crash0 crash1 silence0 lose0 lose1 reconnect reboot0 kill-server",
    always=(promises.work_is_not_killed, promises.work_is_not_repeated),
    once_healed=(promises.work_completes,),
    # With a shorter `lostSeconds`, the simulation also gives up on finite work after that time.
    disconnect_seconds=DEFAULT_DISCONNECT_SECONDS,
)

FLEETS = {
    "pair": service_fleet(
        a_service(needs=PORT, count=2),
        f"{RELEASES} restart shrink protect0 protect1 unprotect drain1 "
        "flap1 crash1 silence0 lose0 lose1 reconnect wait",
        always=(*SERVICE_ALWAYS, promises.one_replica_stays_ready),
    ),
    "standby": service_fleet(
        a_service() | {"resiliencePolicy": {"sameNode": "forbid"}, "failover": {"afterSeconds": 8}},
        "update update-crash undo shrink shrink-crash switch protect0 protect1 drain0 crash0 silence1 lose0 reconnect",
        always=(*SERVICE_ALWAYS, promises.one_replica_stays_ready),
        once_healed=(*SERVICE_HEALED, promises.removed_backup_serves),
    ),
    "pinned": service_fleet(
        a_service(node="node-a"),
        f"{RELEASES} restart protect0 unprotect pause0 drain0 "
        "flap0 crash0 silence0 lose0 reconnect reboot0 kill-server",
    ),
    "hold": service_fleet(
        a_service(),
        f"{RELEASES} to-replace to-hold protect0 drain0 migrate0 "
        "flap0 crash0 silence0 lose0 lose1 reconnect kill-server",
        always=(*SERVICE_ALWAYS, promises.hold_runs_once),
        setup=events.to_hold,  # so that an undo can take it back
    ),
    "client": service_fleet(
        a_service(env={"DB": "${job.db/db.address}"}),
        f"{RELEASES} protect0 unprotect drain1 migrate0 migrate1 flap0 crash1 silence0 lose0 lose1 reconnect",
        once_healed=(*SERVICE_HEALED, promises.addresses_are_current),
        others={"db": a_service("db")},
        setup=partial(events.migrate, index=1),  # so that each job has its own node
    ),
    "volume": service_fleet(
        a_service(count=2, image="app:1", container={"volumes": {"/data": "data"}})
        | {"persistentVolumes": True, "update": {"maxUnavailable": 2}},
        # Whichever job pulls its image first is updated first, so most events are needed for both.
        f"{RELEASES} protect1 backup0 backup1 move-volume0 move-volume1 crash0 crash1 lose0 lose1 reconnect",
        setup=set_up_backups,
    ),
    "spares": service_fleet(
        a_service(needs=ONE_PER_NODE | {"onRuntimeFailure": "preferSpare"}),
        "update update-crash apply-typo undo protect0 migrate0 "
        "crash0 lose-zone silence-spares reconnect kill-server idle",
        always=(*SERVICE_ALWAYS, promises.launches_are_bounded),
        spares=2,
    ),
    "batch": finite_fleet(
        finite_work("once", NO_RETRY, runToCompletion=True),
        others={"retried": finite_work("again", runToCompletion=True, onDisconnect="replace")},
    ),
    "array": finite_fleet(
        finite_work("once", NO_RETRY | ONE_PER_NODE, count=2, tasks={"total": 3}),
        others={"retried": finite_work("again", count=1, tasks={"total": 1, "retries": 3})},
    ),
    "gang": finite_fleet(finite_work("rank", NO_RETRY | PORT, gang=True, count=2)),
}
