"""Fetches the parts of a tier's catalog from its provider, and merges them with the previous catalog."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeVar

from rmctl.controllers.providers.machines.catalog_source import ANY_ZONE, CatalogSource, Prices
from rmctl.controllers.providers.machines.cloud import CallFailed
from rmctl.resources.kinds.cloud_traits import SSM_PREFIX
from rmctl.resources.kinds.node import Node
from rmctl.resources.tier_catalog import CatalogQuery, Offering, Part, TierCatalog, usable_memory
from rmctl.resources.type_patterns import matches

T = TypeVar("T")


@dataclass(frozen=True)
class Lookup:
    """The provider's responses to one catalog query.

    A field is None if the query did not need it, or if its API call failed. `problems` holds the error messages.
    """

    query: CatalogQuery
    types: Sequence[Offering] | None
    zones: Mapping[str, Sequence[str]] | None
    prices: Prices | None
    subnet_zones: Mapping[str, str] | None
    image: str | None
    problems: Mapping[Part, str]
    transient: frozenset[Part] = frozenset()
    """The parts whose calls failed in a way that a retry may fix."""


def look_up(source: CatalogSource, query: CatalogQuery, previous: TierCatalog, now: float) -> Lookup:
    """Make the calls that the query needs. A failed call does not prevent the others."""
    previous = _same_region(previous, query)
    problems: dict[Part, str] = {}
    transient: set[Part] = set()

    def fetch(part: Part, needed: object, call: Callable[[], T]) -> T | None:
        try:
            return call() if needed else None
        except CallFailed as error:
            problems[part] = str(error)
            if error.kind in ("THROTTLED", "LATER", "UNKNOWN"):
                transient.add(part)
            return None

    types = fetch("types", query.patterns or query.declared, lambda: source.list_types(query))
    known = {offering.shape.instance_type for offering in (previous.types if types is None else types)}
    names = sorted(name for name in known if matches(name, query.patterns))
    zones = fetch("zones", names, lambda: source.list_zones(query, names))
    priced = sorted({*names, *known.intersection(query.declared)})
    prices = fetch("prices", names, lambda: source.list_prices(query, priced, now))
    subnet_zones = fetch("subnets", query.subnets, lambda: source.list_subnet_zones(query))
    if subnet_zones is not None and (missing := [name for name in query.subnets if name not in subnet_zones]):
        problems["subnets"] = f"{query.region} has no subnet {', '.join(missing)}"
    image = _pinned(previous, query) or fetch("image", query.image, lambda: source.resolve_image(query))
    return Lookup(query, types, zones, prices, subnet_zones, image, problems, frozenset(transient))


def merge(lookup: Lookup, previous: TierCatalog, nodes: Iterable[Node] = ()) -> TierCatalog:
    """Build a tier's new catalog from a lookup and the previous catalog.

    Where an API call failed, the previous value is kept if it is still valid for the new query. If the previous catalog
    has a pinned image, that image takes precedence, because another server may have pinned it during the lookup.
    `nodes` are the tier's nodes, whose agents report how much memory each instance type really has.
    """
    query, previous = lookup.query, _same_region(previous, lookup.query)
    pinned = _pinned(previous, query)
    image = pinned or lookup.image or (previous.image if _has_same_image(previous, query) else "")
    subnet_zones = {**previous.subnet_zones, **(lookup.subnet_zones or {})}
    catalog = TierCatalog(subnet_zones={name: subnet_zones[name] for name in query.subnets if name in subnet_zones})
    usable_zones = catalog.zones_of(query.subnets, query.zones)
    listed = {item.shape.instance_type: item for item in (previous.types if lookup.types is None else lookup.types)}
    booted = _booted_image(query, image)
    same_boot = previous.query is not None and _booted_image(previous.query, previous.image) == booted
    memory = {**(_remembered_memory(previous) if same_boot else {}), **_reported_memory(nodes, booted)}
    types = tuple(
        _with_memory(_with_market(listed[name], lookup, previous, usable_zones), memory.get(name))
        for name in sorted(listed)
        if name in query.declared or matches(name, query.patterns)
    )
    problems = {part: text for part, text in lookup.problems.items() if not (part == "image" and pinned)}
    return TierCatalog(query=query, types=types, subnet_zones=catalog.subnet_zones, image=image, problems=problems)


def with_reported_memory(catalog: TierCatalog, nodes: Iterable[Node]) -> TierCatalog:
    """Update the catalog with the memory that the tier's nodes report, without calling the provider."""
    if catalog.query is None:
        return catalog
    memory = {**_remembered_memory(catalog), **_reported_memory(nodes, _booted_image(catalog.query, catalog.image))}
    types = tuple(_with_memory(offering, memory.get(offering.shape.instance_type)) for offering in catalog.types)
    return TierCatalog(**{name: getattr(catalog, name) for name in TierCatalog.model_fields} | {"types": types})


def memory_of(node: Node) -> int:
    """Return the memory in MiB reported by a launched instance's agent, or 0 if there is no report."""
    amount = node.status.capacity.get("memory")
    return 0 if node.spec.instance is None or node.status.boot_id is None or amount is None else int(amount.total)


def _same_region(previous: TierCatalog, query: CatalogQuery) -> TierCatalog:
    """Return the previous catalog, or an empty catalog if the provider or region has changed."""
    old = previous.query
    same = old is not None and (old.provider, old.region) == (query.provider, query.region)
    return previous if same else TierCatalog()


def _has_same_image(previous: TierCatalog, query: CatalogQuery) -> bool:
    old = previous.query
    return old is not None and (old.image, old.architecture) == (query.image, query.architecture)


def _pinned(previous: TierCatalog, query: CatalogQuery) -> str:
    """Return the image ID that the previous catalog pinned, or "" if the image must be resolved again.

    A stock image stays pinned until the tier's `machine` spec changes. An image from an SSM parameter is never pinned.
    """
    if previous.query is None or query.image.startswith(SSM_PREFIX) or "image" in previous.problems:
        return ""
    return previous.image if query.image and previous.query.machine == query.machine else ""


def _with_market(
    offering: Offering, lookup: Lookup, previous: TierCatalog, usable_zones: frozenset[str] | None
) -> Offering:
    """Return the offering with its zones and hourly price filled in.

    If the price varies between the tier's zones, the highest is used, so that the pool's budget is never exceeded.
    """
    name = offering.shape.instance_type
    is_selected = matches(name, lookup.query.patterns)
    old, old_query = previous.offering(name), previous.query
    zones, price = None, None
    if is_selected and lookup.zones is not None:
        zones = tuple(sorted(lookup.zones.get(name, ())))
    elif is_selected and old is not None and old_query is not None and old_query.zones == lookup.query.zones:
        zones = old.zones
    if lookup.prices is not None:
        by_zone = lookup.prices.get(name, {})
        usable = [by_zone[zone] for zone in by_zone if usable_zones is None or zone in (ANY_ZONE, *usable_zones)]
        price = max(usable, default=0.0) or None
    elif old is not None and old_query is not None and old_query.spot == lookup.query.spot:
        price = old.shape.price_per_hour
    return _with_shape(offering, price_per_hour=price).model_copy(update={"zones": zones})


def _booted_image(query: CatalogQuery, resolved: str) -> str | None:
    return resolved or (None if query.machine is None else query.machine.image)


def _remembered_memory(catalog: TierCatalog) -> dict[str, int]:
    return {item.shape.instance_type: item.shape.memory_mib for item in catalog.types if item.memory_reported}


def _reported_memory(nodes: Iterable[Node], image: str | None) -> dict[str, int]:
    """Return the lowest memory, in MiB, that any node has reported for each instance type.

    Only nodes that booted this image count, because the memory that the kernel reserves varies by image.
    """
    memory: dict[str, int] = {}
    for node in nodes:
        instance, reported = node.spec.instance, memory_of(node)
        if instance is not None and reported and instance.machine.image == image:
            name = instance.shape.instance_type
            memory[name] = min(reported, memory.get(name, reported))
    return memory


def _with_memory(offering: Offering, reported_mib: int | None) -> Offering:
    """Return the offering with its usable memory set to the reported amount, or to an estimate if there is no report.

    Reports are ignored for flexible shapes, because the next instance may have a different size.
    """
    nominal = offering.nominal_memory_mib
    is_reported = reported_mib is not None and not offering.flexible
    memory = min(reported_mib, nominal) if reported_mib is not None and is_reported else usable_memory(nominal)
    return _with_shape(offering, memory_mib=memory).model_copy(update={"memory_reported": is_reported})


def _with_shape(offering: Offering, **fields: object) -> Offering:
    return offering.model_copy(update={"shape": offering.shape.model_copy(update=fields)})
