"""A compose project that the CLI applies to a real API server."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from rmctl.cli.main import main
from rmctl.controllers.workloads.expansion.bundle_jobs import expand
from rmctl.resources.conditions import Condition
from rmctl.resources.kinds.job import JobStatus
from rmctl.resources.kinds.replica_data import ReplicaData
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.auth.secrets import SecretFiles
from rmctl.store.db.transaction import Tx
from tests.support.cli_runs import CliResult
from tests.support.http_serving import ApiServer

PASSWORD = "correct-horse"
COMPOSE = """\
x-image: &image busybox:1
services:
  db:
    image: *image
    environment:
      DB_PASSWORD: ${DB_PASSWORD:?is required}
  web:
    image: *image
    ports: ["18180:80"]
"""


class Shop:
    """A server with the pool `local`, and a compose project in the current directory."""

    def __init__(self, server: ApiServer, files: SecretFiles, capture: pytest.CaptureFixture[str]) -> None:
        self.server, self.files, self._capture = server, files, capture

    def rmctl(self, line: str) -> CliResult:
        code = main(["--server", f"http://127.0.0.1:{self.server.port}", *line.split()])
        return CliResult(code, *self._capture.readouterr())

    def spec(self, name: str = "shop") -> dict[str, Any]:
        return dict(self.server.get(f"namespaces/default/bundles/{name}")["spec"])

    def stored(self) -> tuple[list[str], list[str], tuple[str, ...]]:
        """Return the bundles, the indexed secret keys, and the keys that have a value."""
        return (
            [item["metadata"]["name"] for item in self.server.get("namespaces/default/bundles")["items"]],
            [item["key"] for item in self.server.get("namespaces/default/secrets")["items"]],
            self.files.keys("default", "shop-compose"),
        )

    def start_jobs(self, *conditions: Condition) -> None:
        """Record what the controllers would after starting the bundle's jobs on a node."""

        def start(tx: Tx) -> None:
            bundle = resources.get(tx, Ref("bundle", "shop", "default"))
            running = JobStatus(phase="running", node="mybox", address="10.0.0.17", ever_ran=True)
            for job in expand("shop", bundle.spec, {}):
                ref = Ref("job", job.key.wire, "default")
                resources.create(tx, ref, job.document, labels=job.labels, owner=bundle.uid, status=running)
            status = {
                "data": {"primary": ReplicaData(node="mybox", volumes=dict.fromkeys(bundle.spec.volume_names, "id"))},
                "conditions": tuple(entry.model_copy(update={"observed_generation": 1}) for entry in conditions),
                "observed_generation": 1,
            }
            resources.replace_status(tx, bundle, bundle.status.model_copy(update=status))

        self.server.store.write(start)


def write(path: str, text: str) -> None:
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text, encoding="utf-8")
