"""The benchmark's controller on kopf. It runs in the peers' virtual environment."""

import os
import ssl

import aiohttp
import kopf

SERVER = os.environ["KUBE_SERVER"]
TOKEN = os.environ["KUBE_TOKEN"]
CERTIFICATE = os.environ["KUBE_CERTIFICATE"]
OWNED = {"app.kubernetes.io/managed-by": "memo"}


@kopf.on.login()
async def login(**_):
    return kopf.ConnectionInfo(server=SERVER, token=TOKEN, ca_path=CERTIFICATE)


@kopf.on.startup()
async def configure(settings, memo, **_):
    settings.posting.enabled = False
    connector = aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=CERTIFICATE))
    headers = {"Authorization": f"Bearer {TOKEN}"}
    memo.api = aiohttp.ClientSession(SERVER, connector=connector, headers=headers, raise_for_status=True)


@kopf.on.create("memos")
@kopf.on.update("memos", field="spec")
async def own_child(name, namespace, spec, patch, memo, **_):
    metadata = {"name": name, "labels": dict(OWNED)}
    child = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"TEXT": spec["text"]}}
    kopf.adopt(child)
    path = f"/api/v1/namespaces/{namespace}/configmaps/{name}?fieldManager=memo"
    async with memo.api.patch(path, json=child, headers={"Content-Type": "application/apply-patch+yaml"}) as response:
        stored = await response.json()
    patch.status["note"] = stored["metadata"]["labels"].get("note", "none")


@kopf.on.event("configmaps", labels=OWNED)
async def follow_child(event, name, namespace, labels, memo, **_):
    if event["type"] != "MODIFIED":
        return
    path = f"/apis/bench.example/v1/namespaces/{namespace}/memos/{name}"
    status = {"status": {"note": labels.get("note", "none")}}
    async with memo.api.patch(path, json=status, headers={"Content-Type": "application/merge-patch+json"}) as response:
        await response.read()
