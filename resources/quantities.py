"""Exact amounts in integer thousandths (0.1 vCPU is 100), so that sums never involve floats."""

from __future__ import annotations

from collections.abc import Mapping
from decimal import ROUND_FLOOR, Decimal
from functools import lru_cache
from typing import Any

KIB = 1024
MIB = 1024 * KIB
GIB = 1024 * MIB
SIZE_UNITS = ("KiB", "MiB", "GiB")


@lru_cache(1024, typed=True)
def milli(value: float) -> int:
    """Convert a number to thousandths via its shortest decimal form. Raises ValueError beyond three decimal places."""
    scaled = Decimal(repr(value)) * 1000
    if scaled != scaled.to_integral_value():
        raise ValueError("must have at most three decimal places")
    return int(scaled)


def scaled_down(total_milli: int, ratio: float) -> int:
    """Return floor(total × ratio) in exact decimal arithmetic, using the ratio's shortest decimal form."""
    return int((Decimal(total_milli) * Decimal(repr(ratio))).to_integral_value(ROUND_FLOOR))


def format_milli(amount_milli: int) -> str:
    """Format thousandths as a decimal: 1500 as `1.5`, and 2000 as `2`."""
    whole, rest = divmod(abs(amount_milli), 1000)
    sign = "-" if amount_milli < 0 else ""
    return f"{sign}{whole}.{rest:03d}".rstrip("0") if rest else f"{sign}{whole}"


def format_number(value: object) -> str:
    """Format a number with at most three decimals and no trailing `.0`. Non-numbers are shown as `0`."""
    return f"{round(value, 3):g}" if isinstance(value, int | float) and not isinstance(value, bool) else "0"


def format_bytes(count: int) -> str:
    """Format a byte count, such as `312.0 KiB` or `38.4 MiB`."""
    amount = count / KIB
    for unit in SIZE_UNITS[:-1]:
        if amount < KIB:
            return f"{amount:.1f} {unit}"
        amount /= KIB
    return f"{amount:.1f} {SIZE_UNITS[-1]}"


def format_requirements(requirements: Mapping[str, Any]) -> str:
    """Format a job's wire-form `requirements`, in the units used in manifests."""
    parts = [f"{format_number(requirements['requiredCapacity'])} vCPU"] if "requiredCapacity" in requirements else []
    if requirements.get("requiredCores"):
        parts.append(f"{requirements['requiredCores']} {'core' if requirements['requiredCores'] == 1 else 'cores'}")
    if requirements.get("requiredMemoryMiB"):
        parts.append(f"{requirements['requiredMemoryMiB']} MiB memory")
    if requirements.get("requiredGpuCapacity"):
        parts.append(f"{format_number(requirements['requiredGpuCapacity'])} gpu")
    asks = requirements.get("devices") or ()
    parts += [f"{ask.get('count') or format_milli(ask['units'])} {ask['class']}" for ask in asks]
    parts += [f"{amount} {name}" for name, amount in (requirements.get("requiredResources") or {}).items()]
    return ", ".join(
        [*parts, *requirements.get("requiredHostPorts", ()), *requirements.get("requiredCapabilities", ())]
    )


def format_price(price: float | None) -> str:
    """Format a price such as `0.04 per hour`. The currency is whichever the pool's manifest uses."""
    return "price unknown" if price is None else f"{_price(price)} per hour"


def format_spend(price: float, ceiling: float | None, unpriced: int = 0) -> str:
    """Format spending, such as `0.08 per hour (limit 0.2), excluding 1 instance with an unknown price`."""
    limit = "" if ceiling is None else f" (limit {_price(ceiling)})"
    noun = "instance" if unpriced == 1 else "instances"
    excluded = f", excluding {unpriced} {noun} with an unknown price" if unpriced else ""
    return f"{_price(price)} per hour{limit}{excluded}"


def _price(price: float) -> str:
    return f"{round(price, 4):g}"
