"""Starts the benchmark's controller, on rmctl or on kopf."""

from __future__ import annotations

import os
import secrets
import shutil
import ssl
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

from benchmarks.schedulers.meter import until
from benchmarks.schedulers.rmctl_fleet import PROJECT, Rmctl
from benchmarks.schedulers.scheduler import HttpRequest, System

HERE = Path(__file__).parent
HOST = "127.0.0.1"
PORT = 6443
ETCD = f"http://{HOST}:2379"
SCHEMA = {
    "type": "object",
    "properties": {
        "spec": {"type": "object", "required": ["text"], "properties": {"text": {"type": "string"}}},
        "status": {"type": "object", "x-kubernetes-preserve-unknown-fields": True},
    },
}
CRD = {
    "apiVersion": "apiextensions.k8s.io/v1",
    "kind": "CustomResourceDefinition",
    "metadata": {"name": "memos.bench.example"},
    "spec": {
        "group": "bench.example",
        "scope": "Namespaced",
        "names": {"kind": "Memo", "plural": "memos"},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": SCHEMA}}],
    },
}
"""Without a status subresource, kopf stores its own state and the status in one request."""


class OnRmctl(Rmctl):
    api_version = "rmctl/v1"
    kind = "memo"
    owners = f"{PROJECT}/memos"
    children = f"{PROJECT}/templates"

    def start(self) -> None:
        definitions = self.directory / ".rm" / "resource-managers"
        definitions.mkdir(parents=True)
        shutil.copy(HERE / "rmctl_definition.py", definitions / "memo.resource_manager.py")
        self.start_server()

    def read_note(self, status: dict[str, Any]) -> str | None:
        is_ready = any((each["type"], each["status"]) == ("Ready", "True") for each in status.get("conditions", ()))
        return status.get("note") if is_ready else None


class OnKopf(System):
    api_version = "bench.example/v1"
    kind = "Memo"
    owners = f"/apis/{api_version}/namespaces/default/memos"
    children = "/api/v1/namespaces/default/configmaps"
    certificate = "certificates/apiserver.crt"

    def start(self) -> None:
        token = secrets.token_hex()
        self.headers["Authorization"] = f"Bearer {token}"
        self._start_kubernetes(token)
        self.send(HttpRequest("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", CRD))
        until(lambda: self.serves(self.owners), "the custom resource definition", 0.2)
        os.environ.update(KUBE_SERVER=f"https://{HOST}:{PORT}", KUBE_TOKEN=token, KUBE_CERTIFICATE=self.certificate)
        flags = ("--standalone", "--quiet", "--namespace=default")
        self.start_daemon("kopf", os.environ["RMCTL_PEERS"], "-m", "kopf", "run", *flags, f"{HERE}/kopf_operator.py")

    def _start_kubernetes(self, token: str) -> None:
        Path("tokens.csv").write_text(f"{token},bench,bench,system:masters\n")
        self.run("openssl", "genrsa", "-out", "accounts.key", "2048")
        self.start_daemon("etcd", "etcd", f"--listen-client-urls={ETCD}", f"--advertise-client-urls={ETCD}")
        self.start_daemon(
            "kube-apiserver",
            "kube-apiserver",
            f"--etcd-servers={ETCD}",
            f"--bind-address={HOST}",
            f"--advertise-address={HOST}",
            f"--secure-port={PORT}",
            "--endpoint-reconciler-type=none",
            "--cert-dir=certificates",
            "--token-auth-file=tokens.csv",
            "--service-account-issuer=bench",
            "--service-account-key-file=accounts.key",
            "--service-account-signing-key-file=accounts.key",
        )
        until(lambda: self.serves("/readyz") and self.serves("/api/v1/namespaces/default"), "kube-apiserver", 0.2)

    def connect(self) -> HTTPSConnection:
        return HTTPSConnection(HOST, PORT, context=ssl.create_default_context(cafile=self.certificate))

    def read_note(self, status: dict[str, Any]) -> str | None:
        return status.get("note")
