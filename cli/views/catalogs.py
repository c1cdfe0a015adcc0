"""The catalogs of a pool's tiers in `describe` and `plan`."""

from __future__ import annotations

from collections.abc import Iterator

from rmctl.cli.output.tables import lines
from rmctl.cli.output.terminal import safe
from rmctl.cli.views.wire import Document, World, format_number, integer, status
from rmctl.resources.durations import format_duration
from rmctl.resources.quantities import format_price


def catalog_sections(pool: Document, world: World) -> Iterator[tuple[str, list[str]]]:
    """The title and the escaped lines of a section for each tier that has a catalog."""
    for tier in (status(pool).get("tiers") or ()) if pool.get("kind") == "pool" else ():
        if catalog := tier.get("catalog"):
            types = catalog.get("types") or ()
            unlisted = integer(catalog.get("typeCount")) - len(types) if types else 0
            rows = [*lines(list(_facts(catalog, world))), *lines([_type_cells(listed) for listed in types])]
            yield safe(f"Catalog of tier {tier.get('name')}"), rows + [f"and {unlisted} more types"] * (unlisted > 0)


def planned_catalog_lines(plan: Document) -> Iterator[str]:
    """The types and the image that each tier of a planned pool would get."""
    for catalog in plan.get("catalogs") or ():
        parts = []
        if types := catalog.get("types"):
            count, (name, _, _, price, _) = integer(catalog.get("typeCount")), _type_cells(types[0])
            parts.append(f"{count} instance type{'s' * (count != 1)}, starting with {name} ({price})")
        if catalog.get("image"):
            parts.append(f"image {catalog['image']}")
        if parts:
            yield safe(f"tier {catalog.get('tier')} of pool/{catalog.get('pool')} would use {', and '.join(parts)}")


def _facts(catalog: Document, world: World) -> Iterator[tuple[str, str]]:
    age = world.since(catalog.get("refreshedAt"))
    refreshed = "never completely" if age is None else f"{format_duration(int(max(age, 0)))} ago"
    yield "Refreshed", "in progress" if catalog.get("pending") else refreshed
    if catalog.get("image"):
        yield "Image", str(catalog["image"])
    if zones := catalog.get("subnetZones"):
        yield "Subnets", ", ".join(f"{subnet} in {zone}" for subnet, zone in zones.items())
    for problem in catalog.get("problems") or ():
        yield "Problem", str(problem)


def _type_cells(listed: Document) -> tuple[str, ...]:
    price = listed.get("pricePerHour")
    return (
        str(listed.get("instanceType")),
        f"{format_number(listed.get('totalCapacity'))} vcpu",
        f"{integer(listed.get('memoryMiB'))} MiB {listed.get('source', 'declared')}",
        "price not known" if price is None else format_price(price),
        str(listed.get("gpus") or ""),
    )
