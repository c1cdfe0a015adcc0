"""Adapts the functions of a provider file to the interface of a cloud."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple, Protocol
from urllib.parse import quote, unquote

from rmctl.controllers.cloud.effect_keys import LAUNCH_KEY
from rmctl.controllers.cloud.provider_requests import CloudInstance, MachineRequest
from rmctl.controllers.providers.machines.cloud import (
    EFFECT_TAG,
    FLEET_TAG,
    NODE_TAG,
    POOL_TAG,
    TIER_TAG,
    Cloud,
    has_tags,
)
from rmctl.controllers.providers.machines.provider_api import Instance, Launch
from rmctl.resources.kinds.cloud_traits import LABEL_PREFIX

LISTING_CACHE_SECONDS = 2.0
UID_SUFFIX_LENGTH = 8
UID_LABEL = f"{LABEL_PREFIX}uid"
LABEL_OF_TAG = {
    FLEET_TAG: f"{LABEL_PREFIX}fleet",
    NODE_TAG: f"{LABEL_PREFIX}node",
    POOL_TAG: f"{LABEL_PREFIX}pool",
    TIER_TAG: f"{LABEL_PREFIX}tier",
}


class Provider(Protocol):
    """A provider file's functions, bound to its settings. They are thread-safe, and raise only CallFailed."""

    def launch(self, request: Launch) -> Instance: ...
    def list_instances(self, region: str) -> Sequence[Instance]: ...
    def terminate(self, region: str, instance_id: str, *, force: bool) -> None: ...
    def console(self, region: str, instance_id: str) -> str: ...
    def billing_period(self) -> float: ...


class CachedListing(NamedTuple):
    expires_at: float
    instances: tuple[CloudInstance, ...]


class FileCloud(Cloud):
    """A cloud without idempotency tokens or lookups by ID. Every lookup is served from a recent listing.

    Some APIs give a deleted instance's ID to the next one. So an instance is known as `ID~SUFFIX`, where the suffix
    comes from the UID in its labels.
    """

    def __init__(self, name: str, region: str, functions: Provider, monotonic: Callable[[], float]) -> None:
        self.provider = name
        self.region = region
        self._functions = functions
        self._monotonic = monotonic
        self._listings: dict[str, CachedListing] = {}

    def launch(self, token: str, request: MachineRequest, tags: Mapping[str, str]) -> CloudInstance:  # noqa: ARG002
        labels = {**request.tags, **{label: tags[tag] for tag, label in LABEL_OF_TAG.items()}}
        labels[UID_LABEL] = tags[EFFECT_TAG].partition(":")[0]
        launch = Launch(
            name=request.node,
            labels=labels,
            user_data=request.user_data,
            region=request.region,
            instance_type=request.instance_type,
            image=request.image,
            zone=request.zone,
            subnet=request.subnet,
            security_groups=request.security_groups,
            disk_gib=None if request.root_volume is None else request.root_volume.size_gib,
            spot=request.launch_mode == "spot",
        )
        return _cloud_instance(request.region, replace(self._functions.launch(launch), labels=labels))

    def terminate(self, region: str, machine: str, *, force: bool = False) -> None:
        """Do nothing if the ID has passed to another instance, which shows that this one is gone."""
        self._listings.pop(region, None)
        holders = {listed.provider_id for listed in self._list(region) if _id_of(listed.provider_id) == _id_of(machine)}
        if f"{region}/{machine}" in holders or not holders:
            self._functions.terminate(region, _id_of(machine), force=force)
            self._listings.pop(region, None)

    def find(self, region: str, machine: str) -> CloudInstance | None:
        return next((listed for listed in self._list(region) if listed.provider_id == f"{region}/{machine}"), None)

    def list_all(self, region: str, tags: Mapping[str, str]) -> tuple[CloudInstance, ...]:
        return tuple(listed for listed in self._list(region) if has_tags(listed.tags, tags))

    def console_output(self, region: str, machine: str) -> str:
        return self._functions.console(region, _id_of(machine))

    def billing_period(self) -> float:
        return self._functions.billing_period()

    def _list(self, region: str) -> tuple[CloudInstance, ...]:
        cached = self._listings.get(region)
        if cached is None or self._monotonic() >= cached.expires_at:
            instances = tuple(_cloud_instance(region, listed) for listed in self._functions.list_instances(region))
            cached = self._listings[region] = CachedListing(self._monotonic() + LISTING_CACHE_SECONDS, instances)
        return cached.instances


def _id_of(machine: str) -> str:
    """Return the provider's own ID, given ours with or without its region."""
    return unquote(machine.rpartition("/")[2].rpartition("~")[0])


def _cloud_instance(region: str, instance: Instance) -> CloudInstance:
    """Rebuild the tags from the labels. The ID is escaped, because a slash separates it from the region."""
    labels = instance.labels
    tags = {tag: labels[label] for tag, label in LABEL_OF_TAG.items() if label in labels}
    if UID_LABEL in labels:
        tags[EFFECT_TAG] = f"{labels[UID_LABEL]}:{LAUNCH_KEY}"
    suffix = quote(labels.get(UID_LABEL, "")[-UID_SUFFIX_LENGTH:], safe="")
    return CloudInstance(
        provider_id=f"{region}/{quote(str(instance.id), safe=':@')}~{suffix}",
        node=tags.get(NODE_TAG, ""),
        effect=tags.get(EFFECT_TAG, ""),
        state=instance.state,
        tags=tags,
        instance_type=instance.instance_type,
        zone=instance.zone,
    )
