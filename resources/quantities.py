"""Amounts in thousandths, exactly: 0.1 vCPU is 100, and no float comes near a sum."""

from __future__ import annotations

from collections.abc import Mapping
from decimal import ROUND_FLOOR, Decimal
from functools import lru_cache
from typing import Any

KIB = 1024
SIZE_UNITS = ("KiB", "MiB", "GiB")


@lru_cache(1024, typed=True)
def milli(value: float) -> int:
    """Thousandths of a number, read as its shortest decimal text. Raises ValueError for more than three decimals."""
    scaled = Decimal(repr(value)) * 1000
    if scaled != scaled.to_integral_value():
        raise ValueError("at most three decimals")
    return int(scaled)


def scaled_down(total_milli: int, ratio: float) -> int:
    """floor(total × ratio) in exact decimal arithmetic; the ratio is read as its shortest decimal text."""
    return int((Decimal(total_milli) * Decimal(repr(ratio))).to_integral_value(ROUND_FLOOR))


def plain(amount_milli: int) -> str:
    """`1500` as `1.5`, `2000` as `2`."""
    whole, rest = divmod(abs(amount_milli), 1000)
    sign = "-" if amount_milli < 0 else ""
    return f"{sign}{whole}.{rest:03d}".rstrip("0") if rest else f"{sign}{whole}"


def format_number(value: object) -> str:
    """At most three decimals, no needless `.0`; `0` for anything but a number."""
    return f"{round(value, 3):g}" if isinstance(value, int | float) and not isinstance(value, bool) else "0"


def size_of(count: int) -> str:
    """A number of bytes: `312.0 KiB`, `38.4 MiB`."""
    amount = count / KIB
    for unit in SIZE_UNITS[:-1]:
        if amount < KIB:
            return f"{amount:.1f} {unit}"
        amount /= KIB
    return f"{amount:.1f} {SIZE_UNITS[-1]}"


def format_requirements(needs: Mapping[str, Any]) -> str:
    """A job's `requirements` in wire form, in the units of the manifest."""
    parts = [f"{format_number(needs['requiredCapacity'])} vcpu"] if "requiredCapacity" in needs else []
    if needs.get("requiredCores"):
        parts.append(f"{needs['requiredCores']} {'core' if needs['requiredCores'] == 1 else 'cores'}")
    if needs.get("requiredMemoryMiB"):
        parts.append(f"{needs['requiredMemoryMiB']} MiB memory")
    if needs.get("requiredGpuCapacity"):
        parts.append(f"{format_number(needs['requiredGpuCapacity'])} gpu")
    return ", ".join([*parts, *needs.get("requiredHostPorts", ()), *needs.get("requiredCapabilities", ())])


def format_price(price: float | None) -> str:
    """`0.04 per hour`, in the currency of the pool's manifest"""
    return "price not known" if price is None else f"{_price(price)} per hour"


def format_spend(price: float, ceiling: float | None, unpriced: int = 0) -> str:
    """`0.08 of at most 0.2 per hour, without 1 machine whose price is not known`"""
    most = "" if ceiling is None else f" of at most {_price(ceiling)}"
    machines = "machine" if unpriced == 1 else "machines"
    more = f", without {unpriced} {machines} whose price is not known" if unpriced else ""
    return f"{_price(price)}{most} per hour{more}"


def _price(price: float) -> str:
    return f"{round(price, 4):g}"
