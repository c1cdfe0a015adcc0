"""Node devices, such as GPUs and NICs."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import NamedTuple

WHOLE = 1000
"""The number of units in a whole device."""
ID = re.compile(r"[!-+\--~]{1,253}", re.ASCII)
"""Printable ASCII without spaces or commas, because device ids are passed to jobs as a comma-separated list."""
CLASS = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?", re.ASCII)
ID_RULE = "1 to 253 printable ASCII characters without spaces or commas"
CLASS_RULE = "1 to 63 letters, digits, dots, dashes or underscores, starting and ending with a letter or digit"
MAX_NUMA = 65535
FOREIGN_USE = "foreignUse"
"""The attribute of a GPU whose memory is being filled by processes that it was not assigned to."""


@dataclass(frozen=True)
class Device:
    """A device as reported by its node. All attribute values are strings; other types are encoded as JSON."""

    id: str
    kind: str
    """The device class: gpu, nic, …"""
    attributes: dict[str, str] = field(default_factory=dict)
    healthy: bool = True
    bookable: bool = True
    numa: int | None = None
    parent: str | None = None
    """The id of the physical device that this one is a partition of."""
    links: dict[str, str] = field(default_factory=dict)
    """How this device is connected to each other device on the node, keyed by the other device's ID.

    The value is NV, PIX, PXB, PHB, NODE or SYS.
    """


class Booking(NamedTuple):
    """A share of one device, in thousandths."""

    device: str
    units: int = WHOLE


def gpu_model(product: str) -> str:
    """Extract the model from a product name: the first word containing a digit, up to any hyphen.

    For example, `NVIDIA A100-SXM4-80GB` gives `A100`.
    """
    stems = (word.partition("-")[0] for word in product.split())
    return next((stem for stem in stems if any(map(str.isdigit, stem))), product)
