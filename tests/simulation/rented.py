"""A node whose instance the server launches, and terminates once its jobs have left."""

from __future__ import annotations

from rmctl.controllers.providers.machines.cloud import EFFECT_TAG
from rmctl.controllers.providers.machines.driver import MachineDriver
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.auth import node_credentials
from rmctl.store.capacity.machines import MACHINE_FINALIZER
from rmctl.store.db.transaction import Tx
from rmctl.store.environment import Environment
from tests.simulation.agent import SimAgent
from tests.simulation.cloud import CloudWorld, LaunchCall, SimulatedCloud
from tests.simulation.machines import join_token

SPEC = {"pool": "local", "provider": "aws", "region": "here", "instanceType": "small"}


class Rented:
    """A provider that powers one simulated node's machine on and off. It survives server restarts."""

    def __init__(self, tx: Tx, agent: SimAgent, outside: Environment) -> None:
        self._agent = agent
        self._cloud = CloudWorld(outside, create=self._switch_on, destroy=self._switch_off)
        agent.kill()
        node_credentials.spend(tx, agent.token)
        resources.create(tx, Ref("node", agent.name), SPEC, finalizers=(MACHINE_FINALIZER,))

    def driver(self, environment: Environment) -> MachineDriver:
        return MachineDriver(SimulatedCloud(self._cloud), environment, fleet="simulated", join_token=join_token)

    def _switch_on(self, launch: LaunchCall) -> str:
        _, _, tags = launch
        self._agent.token = join_token(tags[EFFECT_TAG])
        if not self._agent.up:
            self._agent.start()
        return "i-1"

    def _switch_off(self, _machine: str) -> None:
        self._agent.end()
