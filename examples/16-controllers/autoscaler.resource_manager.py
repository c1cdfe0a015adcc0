"""Scales a bundle's entry by a number from a URL, such as the length of a queue."""

import json
import math
from http.client import HTTPException
from typing import Self
from urllib.request import urlopen

from pydantic import Field, model_validator

from rmctl import Context, Resource, Result, Spec, Status, condition_false, condition_true, resource_manager


class AutoscalerSpec(Spec):
    job: str  # BUNDLE/JOB
    url: str = Field(pattern="^https?://")
    path: list[str | int] = []  # leads to the number, if the response is a JSON document
    per_job: float = Field(gt=0)
    min: int = Field(ge=0)
    max: int
    down_after_seconds: float = Field(300, ge=0)

    @model_validator(mode="after")
    def check_range(self) -> Self:
        if self.max < self.min:
            raise ValueError(f"max: expected at least min ({self.min}), got {self.max}")
        return self


class AutoscalerStatus(Status):
    needed_at: dict[str, float] = {}  # when each recent count was last needed


@resource_manager("autoscaler", spec=AutoscalerSpec, status=AutoscalerStatus, every=15)
def reconcile(ctx: Context, autoscaler: Resource[AutoscalerSpec, AutoscalerStatus]) -> Result:
    spec = autoscaler.spec
    now = ctx.clock.now()
    try:
        load = read_number(spec.url, spec.path)
    except (OSError, HTTPException, ValueError, LookupError, TypeError) as error:
        problem = condition_false("Ready", "BadResponse", f"is keeping the count: cannot read a number: {error}")
        return ctx.settled(conditions=[problem])
    recent = {count: at for count, at in autoscaler.status.needed_at.items() if now - at < spec.down_after_seconds}
    recent[str(math.ceil(min(load / spec.per_job, spec.max)))] = now
    count = min(max(spec.min, *map(int, recent)), spec.max)
    ctx.scale(spec.job, count)
    scaled = condition_true("Ready", "Scaled", f"has scaled {spec.job} to {count}")
    return ctx.settled(AutoscalerStatus(needed_at=recent), conditions=[scaled])


def read_number(url: str, path: list[str | int]) -> float:
    with urlopen(url, timeout=10) as response:
        value = json.load(response)
    for step in path:
        value = value[step]
    if isinstance(value, bool) or not 0 <= float(value) < math.inf:
        raise ValueError(f"expected 0 or more, got {value}")
    return float(value)
