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
from tests.simulation.model.agent import SimAgent
from tests.simulation.model.cloud import CloudWorld, LaunchCall, Odds, SimulatedCloud
from tests.simulation.model.machines import draw_shutdown, join_token

SPEC = {"pool": "local", "provider": "aws", "region": "here", "instanceType": "small"}


class Rented:
    """A provider that powers one simulated node's machine on and off. It survives server restarts."""

    def __init__(self, tx: Tx, agent: SimAgent, outside: Environment) -> None:
        self._agent = agent
        seconds, self._agent_stops_first = draw_shutdown(agent.world.seed)
        self._cloud = CloudWorld(
            outside, Odds(shutdown_seconds=seconds), create=self._switch_on, destroy=self._switch_off
        )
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

    def _switch_off(self, machine: str) -> None:
        if not self._cloud.instances[machine].ended:
            self._agent.shut_down(self._cloud.odds.shutdown_seconds, agent_first=self._agent_stops_first)
