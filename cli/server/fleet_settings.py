"""The settings that concern the whole fleet, which each server publishes on the roster."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from pathlib import Path

from rmctl.cli.server.settings import ServerSettings
from rmctl.controllers.scheduling.settings import Scheduling
from rmctl.resources.canonical_json import Document, canonical, without
from rmctl.resources.kinds.cloud_traits import BUILT_IN, settings_table
from rmctl.store.cluster.roster import ClusterMember

DUTIES = ("backup", "mail")
FLEET_WIDE = (
    *DUTIES,
    *BUILT_IN,
    "providers",
    "placement",
    "cadence",
    "blobs",
    "members",
    "sso",
    "ci",
    "effects",
    "experimental",
    "nodeServices",
    "removeStoppedNodesAfter",
)
LOCAL_FIELDS = (
    "passwordFile",
    "oldPasswordFile",
    "keysFile",
    "clientSecretFile",
    "credentials",
    "profile",
    "metadata",
    "config",
)
"""Fields that say where a machine keeps its credentials, and so may differ."""


def duties_of(settings: ServerSettings) -> list[str]:
    if settings.effects != "apply":
        return []
    return [*(duty for duty in DUTIES if getattr(settings, duty) is not None), *map(settings_table, settings.clouds)]


def digests_of(settings: ServerSettings, derive: Callable[[str], str]) -> dict[str, str]:
    """`derive` is keyed, so that a digest does not help to guess a password in a URL."""
    defaults = _comparable(ServerSettings(data=settings.data))
    values = _comparable(settings).items()
    return {name: derive(f"\0setting {canonical(value)}") for name, value in values if value != defaults[name]}


def _comparable(settings: ServerSettings) -> Document:
    document = settings.model_dump(mode="json", by_alias=True)
    document["placement"]["plugins"] = [Path(path).name for path in settings.placement.plugins]
    document["providers"] = {
        name: without(table, "file", *LOCAL_FIELDS) for name, table in document["providers"].items()
    }
    values = {name: document[name] for name in FLEET_WIDE}
    return {name: without(value, *LOCAL_FIELDS) if isinstance(value, dict) else value for name, value in values.items()}


def with_clouds_of(members: Iterable[ClusterMember], own: Scheduling) -> Scheduling:
    """Add the clouds of other running servers. Any server may decide on a launch, which one with access carries out."""
    for member in members:
        added = {cloud: region for cloud, region in member.regions.items() if cloud not in own.clouds}
        if added and member.state == "running":
            own = replace(
                own,
                agents=own.agents if own.clouds else member.agent_address,
                clouds=own.clouds.union(added),
                catalogs=own.catalogs.union(added.keys() & BUILT_IN),
                regions={**own.regions, **added},
            )
    return own
