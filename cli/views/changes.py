"""The outcome of a write as lines: the fields that it leaves alone or changes, and the jobs that it interrupts."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from rmctl.cli.output.terminal import safe
from rmctl.resources.documents.differences import differences

WAY_OUT = "--force-conflicts applies the values of the file"


def kept_lines(name: str, kept: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """Each difference between another field manager's values and the file's, then the way to apply the latter."""
    for one in kept:
        manager = one.get("manager")
        for path, stored, wanted in differences(one.get("standing"), one.get("asked"), str(one.get("field"))):
            if stored is None:
                yield safe(f"{name}: {path} stays absent, removed by {manager}; the file says {_json(wanted)}")
            elif wanted is None:
                yield safe(f"{name}: {path} stays, set by {manager}; the file does not have it")
            else:
                yield safe(f"{name}: {path} stays {_json(stored)}, set by {manager}; the file says {_json(wanted)}")
    if kept:
        yield safe(f"{name}: {WAY_OUT}")


def _json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False)


def change_lines(item: Mapping[str, Any]) -> Iterator[str]:
    """`targetCount: 3 → 1, …` for each changed field of a spare pool, with what it does to live spares."""
    for change in item.get("changes") or ():
        field, before, after = change.get("field"), change.get("before"), change.get("after")
        effect = ""
        if field == "shape":
            effect = ", for new spares"
        elif field == "targetCount" and after < before:
            effect = ", spares above that end, the coldest first"
        yield f"{field}: {_spare_value(before)} → {_spare_value(after)}{effect}"


def _spare_value(value: object) -> str:
    match value:
        case {"instanceType": instance_type, "region": region}:
            return f"{instance_type} in {region}"
        case [*names]:
            return ", ".join(map(str, names)) or "none"
        case bool():
            return str(value).lower()
        case _:
            return str(value)


def interrupted_lines(item: dict[str, Any]) -> Iterator[str]:
    """The jobs that the change restarts, ends or deletes, and the volumes that it deletes with them."""
    if item.get("restarts"):
        yield safe(f"restarts: {', '.join(map(str, item['restarts']))}")
    if item.get("ends"):
        yield safe(f"ends: {', '.join(str(running.get('job')) for running in item['ends'])}")
    if item.get("deletes"):
        yield safe(f"deletes: {', '.join(str(job.get('job')) for job in item['deletes'])}")
    removed = (*(item.get("ends") or ()), *(item.get("deletes") or ()))
    volumes = [f"{name} of {job.get('job')}" for job in removed for name in job.get("volumes") or ()]
    if volumes:
        yield safe(f"deletes volumes: {', '.join(volumes)}")
