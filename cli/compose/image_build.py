"""What `apply --build` needs to know about a service's `build`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True)
class ImageBuild:
    job: str
    image: str
    """The name to push, which begins with a registry's host."""
    context: str
    dockerfile: str
    """These two are absolute paths, unless the context is a URL."""
    target: str
    platform: str
    """Empty for that of the nodes."""
    arguments: Mapping[str, str] = field(repr=False)
