"""The login, settings and API calls that the kopf operators share. They run in the peers' virtual environment."""

import os
import ssl

import aiohttp
import kopf

SERVER = os.environ["KUBE_SERVER"]
TOKEN = os.environ["KUBE_TOKEN"]
CERTIFICATE = os.environ["KUBE_CERTIFICATE"]
API_VERSION = "bench.example/v1"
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


async def own_config_map(api, namespace, name, text):
    metadata = {"name": name, "labels": dict(OWNED)}
    child = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"TEXT": text}}
    return await own(api, f"/api/v1/namespaces/{namespace}/configmaps/{name}", child)


async def own(api, path, child):
    """Create or update a child in one request, which is safe to repeat when kopf retries the handler."""
    kopf.append_owner_reference(child)
    headers = {"Content-Type": "application/apply-patch+yaml"}
    async with api.patch(f"{path}?fieldManager=memo", json=child, headers=headers) as response:
        return await response.json()


async def report_note(api, namespace, name, note):
    path = f"/apis/{API_VERSION}/namespaces/{namespace}/memos/{name}"
    headers = {"Content-Type": "application/merge-patch+json"}
    async with api.patch(path, json={"status": {"note": note}}, headers=headers) as response:
        await response.read()
