"""An owner with 20 ConfigMaps. They have no status to wait for, so the operator does not watch them."""

import asyncio

import kopf
from cluster import own_config_map

CHILDREN = 20


@kopf.on.create("memos")
@kopf.on.update("memos", field="spec")
async def own_children(name, namespace, spec, patch, memo, **_):
    names = [f"{name}-{number}" for number in range(CHILDREN)]
    await asyncio.gather(*(own_config_map(memo.api, namespace, child, spec["text"]) for child in names))
    patch.status["note"] = spec["text"]
