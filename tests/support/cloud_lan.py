"""A `Lan` whose server launches instances in the mock EC2, each of which becomes a machine with a real agent."""

from __future__ import annotations

import base64
import json
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from rmctl.cli.demo.instances import read_user_data
from rmctl.controllers.runtime.environment import Threads
from tests.support.cloud_servers import aws_settings
from tests.support.cloud_sites import Ec2, served
from tests.support.lan import SERVER, Lan


class Instances(Ec2):
    """A terminated instance loses power immediately, without the shutdown that EC2 would allow it."""

    def __init__(self, lan: Lan) -> None:
        super().__init__(Threads())
        self._lan = lan
        self._nodes: dict[str, str] = {}

    def boot(self) -> list[str]:
        """Start the agents of new instances, and return the nodes of all live instances, oldest first."""
        lan, live = self._lan, self.world.live_instances
        for instance in (each for each in live if each.id not in self._nodes):
            boot = read_user_data(base64.b64decode(json.loads(instance.request.user_data)["UserData"]).decode())
            self._nodes[instance.id], machine = boot.node, lan.add_machine(boot.node)
            flags = ("--server", boot.environment["RM_AGENTS"], "--address", machine.ip, "--capacity", "2", "--no-gpus")
            data = ("--data", str(lan.directory / "agents" / boot.node))
            with lan.on(machine):
                lan.joined(boot.node, boot.environment["RM_JOIN_TOKEN"], *boot.flags, *flags, *data)
        return [self._nodes[instance.id] for instance in live]

    def destroy(self, machine: str) -> None:
        self._lan.cut(self._nodes[machine])
        self._lan.machines[self._nodes[machine]].kill_all()
        super().destroy(machine)


@contextmanager
def a_cloud_lan() -> Iterator[tuple[Lan, Instances]]:
    with tempfile.TemporaryDirectory(prefix="rmctl-") as directory, ExitStack() as stack:
        lan = Lan(Path(directory))
        stack.callback(lan.end)
        instances = Instances(lan)
        with lan.inside():
            endpoint = stack.enter_context(served(instances))
        (settings := lan.directory / "server.toml").write_text(
            f'agentAddress = "tls://{SERVER}:7443"\n\n{aws_settings(lan.directory)}endpoint = "{endpoint}"\n'
        )
        lan.start_server("--config", str(settings))
        yield lan, instances
