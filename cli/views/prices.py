"""The instances that a plan would launch."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from rmctl.cli.output.tables import lines
from rmctl.cli.output.terminal import safe
from rmctl.cli.views.catalogs import planned_catalog_lines
from rmctl.cli.views.wire import Document
from rmctl.resources.quantities import format_price, format_spend


def purchase_lines(plan: Document) -> Iterator[str]:
    """The instances that a plan would launch, equal ones together, and what their pools would spend."""
    yield from planned_catalog_lines(plan)
    counts = Counter(tuple(_cells(machine)) for machine in plan.get("machines") or ())
    if counts:
        yield "instances that would be launched"
        for line in lines([(str(count), *cells) for cells, count in counts.items()]):
            yield f"  {line}"
    for pool in plan.get("spend") or ():
        spend = format_spend(pool["planned"], pool.get("ceiling"), pool.get("unpriced") or 0)
        yield safe(f"pool/{pool['pool']} would spend {spend}; now {format_price(pool['perHour'])}")


def _cells(machine: Document) -> tuple[str, ...]:
    price = machine.get("pricePerHour")
    place = machine.get("zone") or machine.get("subnet") or machine.get("region")
    return (
        str(machine.get("instanceType")),
        str(machine.get("launchMode")),
        f"{machine.get('provider')}{f' in {place}' if place else ''}",
        f"tier {machine.get('tier')}",
        "price not known" if price is None else f"{format_price(price)} each",
    )
