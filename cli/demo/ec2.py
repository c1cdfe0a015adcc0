"""Mock EC2 for the cloud demos: a local API server, and one agent process per launched instance."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from copy import copy
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from rmctl.agent.notices import ENDPOINT_VARIABLE
from rmctl.cli.demo.instances import Instances
from rmctl.cli.demo.metadata import MetadataServer
from rmctl.cli.errors import CliError
from rmctl.resources.extras import install_hint

REGION = "eu-central-1"
ACCOUNT = "123456789012"
VCPUS = 2
SETTINGS = """
[aws]
region = "{region}"
profile = "demo"
credentials = "{directory}/aws-credentials"
endpoint = "{endpoint}"
"""
CREDENTIALS = "[demo]\naws_access_key_id = demo\naws_secret_access_key = demo\n"
SHUTTING_DOWN = "shutting-down"
AUTHORIZATION = f"AWS4-HMAC-SHA256 Credential=demo/20260101/{REGION}/ec2/aws4_request, SignedHeaders=host, Signature=0"
"""moto uses this header to identify the requested service. It does not verify the signature."""


class Ec2:
    """Wraps a moto server, which only records instances, and runs an agent for each of them."""

    name = "EC2"

    def __init__(self, instances: Instances) -> None:
        try:
            from moto.ec2.models import ec2_backends
            from moto.server import ThreadedMotoServer
        except ModuleNotFoundError as error:
            hint = install_hint("demo")
            raise CliError(f"{error.name} is not installed; the demo uses moto to mock EC2", hint=hint) from None
        logging.getLogger("werkzeug").setLevel(logging.ERROR)
        self._instances = instances
        self._backend: Any = ec2_backends[ACCOUNT][REGION]
        self._server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
        self._environment: dict[str, str] = {}

    @contextmanager
    def serving(self) -> Iterator[str]:
        self._server.start()
        try:
            host, port = self._server.get_host_and_port()
            _warm_up(host, port)
            with MetadataServer().serving() as metadata:
                self._environment[ENDPOINT_VARIABLE] = metadata.url
                yield f"http://{host}:{port}"
        finally:
            self._server.stop()

    def configure(self, directory: Path, endpoint: str) -> str:
        (directory / "aws-credentials").write_text(CREDENTIALS)
        return SETTINGS.format(directory=directory, region=REGION, endpoint=endpoint)

    def sync(self) -> None:
        for instance in self._backend.all_instances():
            state = instance.state
            if state != "running":
                self._instances.ensure_stopped(instance.id)
            elif instance.user_data:  # otherwise rmctl did not launch it
                instance.terminate = partial(_begin_shutdown, instance)
                self._instances.ensure_running(instance.id, str(instance.user_data), VCPUS, self._environment)
            if state == SHUTTING_DOWN:
                type(instance).terminate(instance)


def _warm_up(host: str, port: int) -> None:
    connection = HTTPConnection(host, port)
    connection.request("POST", "/", "Action=DescribeInstances&Version=2016-11-15", {"Authorization": AUTHORIZATION})
    connection.getresponse().read()
    connection.close()


def _begin_shutdown(instance: Any) -> Any:
    """Replace moto's immediate termination, which would report an instance as terminated while its jobs still run."""
    state = instance._state  # noqa: SLF001  moto has no setter
    previous = copy(state)
    if state.name == "running":
        state.name, state.code = SHUTTING_DOWN, 32
    return previous
