"""EC2 for `rmctl demo --cloud`: a server on this machine, and an agent for each instance that it launches."""

from __future__ import annotations

import base64
import logging
import re
import shlex
import threading
import time
from contextlib import ExitStack
from http.client import HTTPConnection
from typing import Any, NamedTuple

from rmctl.agent.notices import ENDPOINT_VARIABLE
from rmctl.cli.demo.metadata import MetadataServer
from rmctl.cli.demo.processes import Processes
from rmctl.cli.errors import CliError
from rmctl.cli.output.terminal import say

REGION = "eu-central-1"
ACCOUNT = "123456789012"
POLL_SECONDS = 0.2
BOOT_SECONDS = 3.0
"""Between the launch of an instance and the start of its agent."""
AUTHORIZATION = f"AWS4-HMAC-SHA256 Credential=demo/20260101/{REGION}/ec2/aws4_request, SignedHeaders=host, Signature=0"
"""By which the server recognises the service that is asked; it checks no signature."""


class FirstBoot(NamedTuple):
    """The name of a node, and how its agent is started."""

    node: str
    flags: tuple[str, ...]
    environment: dict[str, str]


def read_user_data(text: str) -> FirstBoot:
    """The agent that `boot_script` of `controllers/boot_script.py` starts, with an address of this machine."""
    settings = next(word for word in shlex.shlex(text, posix=True, punctuation_chars=True) if "RM_AGENTS=" in word)
    lines = (line.partition("=") for line in settings.splitlines()[1:])
    environment = {name: re.sub(r"\\(.)", r"\1", value) for name, _, value in lines}
    flags = (*shlex.split(environment.pop("RMCTL_AGENT_FLAGS")), "--address", "127.0.0.1")
    return FirstBoot(flags[flags.index("--node") + 1], flags, environment)


class Ec2:
    """A moto server, which remembers instances without running them. This class runs them as agents."""

    def __init__(self, processes: Processes) -> None:
        try:
            from moto.ec2.models import ec2_backends
            from moto.server import ThreadedMotoServer
        except ModuleNotFoundError as missing:
            hint = "run `pip install '.[demo]'` in a checkout of rmctl"
            raise CliError(f"{missing.name} is not installed: EC2 is a local server of moto", hint=hint) from None
        logging.getLogger("werkzeug").setLevel(logging.ERROR)
        self._processes = processes
        self._backend: Any = ec2_backends[ACCOUNT][REGION]
        self._server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
        self._cleanup = ExitStack()
        self._metadata_url = ""
        self._stopping = threading.Event()
        self._follower = threading.Thread(target=self._follow, daemon=True)

    def start(self) -> str:
        """Returns the address of the server, which answers at once from then on."""
        self._server.start()
        host, port = self._server.get_host_and_port()
        first = HTTPConnection(host, port)
        first.request("POST", "/", "Action=DescribeInstances&Version=2016-11-15", {"Authorization": AUTHORIZATION})
        first.getresponse().read()
        first.close()
        self._metadata_url = self._cleanup.enter_context(MetadataServer().serving()).url
        self._follower.start()
        return f"http://{host}:{port}"

    def stop(self) -> None:
        self._stopping.set()
        if self._follower.is_alive():
            self._follower.join()
            self._server.stop()
        self._cleanup.close()

    def _follow(self) -> None:
        """Boot the instances that were launched, and switch off those that were terminated."""
        nodes: dict[str, str | None] = {}
        launched: dict[str, float] = {}
        while not self._stopping.wait(POLL_SECONDS):
            now = time.monotonic()
            for instance in self._backend.all_instances():
                stands = instance.state == "running"
                if stands and instance.id not in nodes and now >= launched.setdefault(instance.id, now) + BOOT_SECONDS:
                    nodes[instance.id] = self._boot(instance)
                node = nodes.get(instance.id)
                if not stands and node is not None:
                    nodes[instance.id] = None
                    self._processes.stop_node(node)

    def _boot(self, instance: Any) -> str | None:
        """The node of the instance; None if its agent does not start, or if somebody else has launched it."""
        if not instance.user_data:
            return None
        boot = read_user_data(base64.b64decode(str(instance.user_data)).decode())
        environment = {**boot.environment, ENDPOINT_VARIABLE: self._metadata_url}
        try:
            self._processes.start_node(boot.node, (*boot.flags, "--capacity", "2", "--no-gpus"), environment)
        except CliError as error:
            say(f"{instance.id} did not boot: {error}")
            return None
        return boot.node
