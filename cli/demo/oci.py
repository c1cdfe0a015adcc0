"""Mock OCI for `rmctl demo --channel`: the Compute calls that a tier needs, and one agent process per instance."""

from __future__ import annotations

import json
import secrets
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from rmctl.cli.demo.instances import POLL_SECONDS, Instances

REGION = "eu-frankfurt-1"
SHAPE = {"shape": "VM.Standard2.2", "ocpus": 2, "memoryInGBs": 30}
VCPUS = 4
SETTINGS = """
[oci]
config = "{directory}/oci-config"
compartment = "ocid1.compartment.oc1..demo"
endpoint = "{endpoint}"
"""
CONFIG = """\
[DEFAULT]
user = ocid1.user.oc1..demo
tenancy = ocid1.tenancy.oc1..demo
fingerprint = {fingerprint}
region = {region}
key_file = {directory}/oci-key.pem
"""
Response = tuple[int, object]


class DemoOci:
    name = "OCI"

    def __init__(self, instances: Instances) -> None:
        self._instances = instances
        self._launched: dict[str, dict[str, Any]] = {}
        """By retry token, so that a repeated launch returns the same instance."""

    @contextmanager
    def serving(self) -> Iterator[str]:
        with _Server(self) as server:
            threading.Thread(target=server.serve_forever, args=(POLL_SECONDS,), daemon=True).start()
            try:
                yield f"http://127.0.0.1:{server.server_port}"
            finally:
                server.shutdown()

    def configure(self, directory: Path, endpoint: str) -> str:
        """The SDK needs a key to sign with, although nothing verifies the signature."""
        key = rsa.generate_private_key(public_exponent=65537, key_size=2048)
        (directory / "oci-key.pem").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
        config = CONFIG.format(fingerprint=":".join(["00"] * 16), region=REGION, directory=directory)
        (directory / "oci-config").write_text(config)
        return SETTINGS.format(directory=directory, endpoint=endpoint)

    def sync(self) -> None:
        for instance in list(self._launched.values()):
            if instance["lifecycleState"] == "RUNNING":
                self._instances.ensure_running(instance["id"], instance["metadata"]["user_data"], VCPUS, {})
            else:
                self._instances.ensure_stopped(instance["id"])
                instance["lifecycleState"] = "TERMINATED"

    def respond(self, method: str, url: str, token: str, body: bytes) -> Response:
        parts = urlsplit(url)
        by_id = {instance["id"]: instance for instance in self._launched.values()}
        match method, parts.path.split("/")[2:]:
            case "POST", ["instances"]:
                return self._launch(token, json.loads(body))
            case "GET", ["instances"]:
                wanted = dict(parse_qsl(parts.query)).get("displayName")
                return 200, [instance for instance in by_id.values() if wanted in (None, instance["displayName"])]
            case "GET", ["instances", name] if name in by_id:
                return 200, by_id[name]
            case "DELETE", ["instances", name] if name in by_id:
                if by_id[name]["lifecycleState"] == "RUNNING":
                    by_id[name]["lifecycleState"] = "TERMINATING"
                return 204, None
            case "GET", ["shapes"]:
                return 200, [SHAPE]
            case "GET", ["workRequests"]:
                return 200, []
            case _:
                return 404, {"code": "NotAuthorizedOrNotFound", "message": f"the demo has no {method} {parts.path}"}

    def _launch(self, token: str, details: Mapping[str, Any]) -> Response:
        if details["shape"] != SHAPE["shape"]:
            message = f'shape "{details["shape"]}": the demo has only {SHAPE["shape"]}'
            return 400, {"code": "InvalidParameter", "message": message}
        instance = {
            **details,
            "id": f"ocid1.instance.oc1.{REGION}.{secrets.token_hex(8)}",
            "lifecycleState": "RUNNING",
            "timeCreated": datetime.now(UTC).isoformat(),
        }
        return 200, self._launched.setdefault(token, instance)


class _Server(HTTPServer):
    def __init__(self, oci: DemoOci) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.oci = oci


class _Handler(BaseHTTPRequestHandler):
    server: _Server
    timeout = 30

    def _respond(self) -> None:
        request = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        status, value = self.server.oci.respond(self.command, self.path, self.headers["opc-retry-token"], request)
        body = b"" if value is None else json.dumps(value).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_POST = do_DELETE = _respond  # noqa: N815  the names that http.server calls

    def log_message(self, *_: Any, **__: Any) -> None:
        pass
