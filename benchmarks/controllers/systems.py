"""Starts the benchmark's controller, on rmctl or on kopf."""

from __future__ import annotations

import os
import secrets
import ssl
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

from benchmarks.controllers.runs import DERIVED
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
DERIVE_READY_ARGUMENT = ", derive_ready=True"


class OnRmctl(Rmctl):
    api_version = "rmctl/v1"
    kind = "memo"
    owners = f"{PROJECT}/memos"
    pages = f"{PROJECT}/pages"
    inert_children = f"{PROJECT}/templates"

    def __init__(self, *, derive_ready: bool) -> None:
        super().__init__()
        self._derive_ready = derive_ready

    def start(self, controller: str) -> None:
        definitions = self.directory / ".rm" / "resource-managers"
        definitions.mkdir(parents=True)
        source = (HERE / "definitions" / f"{controller}.py").read_text()
        assert DERIVE_READY_ARGUMENT in source
        if not self._derive_ready:
            source = source.replace(DERIVE_READY_ARGUMENT, "")
        (definitions / "memo.resource_manager.py").write_text(source)
        if controller == "nested":
            (definitions / "page.resource_manager.py").write_text((HERE / "definitions" / "page.py").read_text())
        self.start_server()

    def read_note(self, status: dict[str, Any]) -> str | None:
        is_ready = any((each["type"], each["status"]) == ("Ready", "True") for each in status.get("conditions", ()))
        return status.get("note") if is_ready else None

    def read_text(self, inert_child: dict[str, Any]) -> str:
        return inert_child["spec"]["env"]["TEXT"]


class OnKopf(System):
    api_version = "bench.example/v1"
    kind = "Memo"
    owners = f"/apis/{api_version}/namespaces/default/memos"
    pages = f"/apis/{api_version}/namespaces/default/pages"
    inert_children = "/api/v1/namespaces/default/configmaps"
    certificate = "certificates/apiserver.crt"

    def start(self, controller: str) -> None:
        token = secrets.token_hex()
        self.headers["Authorization"] = f"Bearer {token}"
        self._start_kubernetes(token)
        self._define("Memo", self.owners)
        if controller == "nested":
            self._define("Page", self.pages)
        os.environ.update(KUBE_SERVER=f"https://{HOST}:{PORT}", KUBE_TOKEN=token, KUBE_CERTIFICATE=self.certificate)
        flags = ("--standalone", "--quiet", "--namespace=default")
        operator = f"{HERE}/operators/{controller}.py"
        self.start_daemon("kopf", os.environ["RMCTL_PEERS"], "-m", "kopf", "run", *flags, operator)

    def _define(self, kind: str, path: str) -> None:
        """Define a kind without a status subresource, so that kopf stores its state and the status in one request."""
        plural = f"{kind.lower()}s"
        definition = {
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": {"name": f"{plural}.bench.example"},
            "spec": {
                "group": "bench.example",
                "scope": "Namespaced",
                "names": {"kind": kind, "plural": plural},
                "versions": [{"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": SCHEMA}}],
            },
        }
        self.send(HttpRequest("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition))
        until(lambda: self.serves(path), f"the definition of {kind}", 0.2)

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

    def read_text(self, inert_child: dict[str, Any]) -> str:
        return inert_child["data"]["TEXT"]


def start_system(name: str, controller: str) -> OnRmctl | OnKopf:
    system = OnKopf() if name == "kopf" else OnRmctl(derive_ready=name == DERIVED)
    system.start(controller)
    return system
