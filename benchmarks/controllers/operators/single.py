"""An owner with one ConfigMap, whose label it copies to its own status."""

import kopf
from cluster import OWNED, own_config_map, report_note


@kopf.on.create("memos")
@kopf.on.update("memos", field="spec")
async def own_child(name, namespace, spec, patch, memo, **_):
    child = await own_config_map(memo.api, namespace, name, spec["text"])
    patch.status["note"] = child["metadata"]["labels"].get("note", "none")


@kopf.on.event("configmaps", labels=OWNED)
async def follow_child(event, name, namespace, labels, memo, **_):
    if event["type"] == "MODIFIED":
        await report_note(memo.api, namespace, name, labels.get("note", "none"))
