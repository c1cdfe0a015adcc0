"""An owner that reports once its page is ready. A page is ready when its status repeats the text in its spec."""

import kopf
from cluster import API_VERSION, own, report_note


@kopf.on.create("memos")
@kopf.on.update("memos", field="spec")
async def own_page(name, namespace, spec, memo, **_):
    page = {"apiVersion": API_VERSION, "kind": "Page", "metadata": {"name": name}, "spec": {"text": spec["text"]}}
    await own(memo.api, f"/apis/{API_VERSION}/namespaces/{namespace}/pages/{name}", page)


@kopf.on.create("pages")
@kopf.on.update("pages", field="spec")
async def write_page(spec, patch, **_):
    patch.status["note"] = spec["text"]


@kopf.on.event("pages")
async def follow_page(event, name, namespace, spec, status, memo, **_):
    if event["type"] != "DELETED" and status.get("note") == spec["text"]:
        await report_note(memo.api, namespace, name, status["note"])
