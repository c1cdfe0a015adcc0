"""Tracks which instances were promised that no second one would start beside them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.node_service import NodeService
from rmctl.store.specs import generations
from tests.simulation.model.machine import Process

if TYPE_CHECKING:
    from tests.simulation.world import World


class DisconnectPolicies:
    """An instance keeps the `onDisconnect` that it started with, until a user knowingly gives that up.

    That takes an apply with `replace`, or an undo to it while the instance's node is responding.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._waived: dict[tuple[str, str], frozenset[str]] = {}
        """By owner and entry, the instances that a waiver does not cover."""
        self.replaceable: set[str] = set()
        """The instances on terminating machines that were given up under `replace`, whatever the policy is now."""

    def given_up(self, process: Process) -> None:
        """Called when a running instance loses its claim, unless its node is lost and so may keep it running."""
        job = self._world.watcher.jobs.get(process.facts.uid)
        is_terminating = process.facts.node in self._world.watcher.terminating
        if is_terminating and job is not None and job.spec.on_disconnect == self.rule_of(process) == "replace":
            self.replaceable.add(process.facts.id)

    def owner_written(self, before: Bundle | NodeService | None, owner: Bundle | NodeService) -> None:
        if not isinstance(owner, Bundle) or (before is not None and before.generation == owner.generation):
            return
        unheard = [each for each in self._world.processes() if not self._world.watcher.is_responsive(each.facts.node)]
        spared = frozenset()
        if unheard and self._is_undo(owner):
            spared = frozenset(each.facts.id for each in unheard if self.rule_of(each) != "replace")
        for entry in owner.spec.jobs:
            if entry.on_disconnect == "replace":
                self._waived[owner.uid, entry.job_name] = spared

    def rule_of(self, process: Process) -> str:
        job = self._world.watcher.jobs.get(process.facts.uid)
        if job is None or job.spec.on_disconnect != "replace":
            return process.command.spec.on_disconnect
        spared = self._waived.get((job.owner or "", job.spec.entry), ())
        return process.command.spec.on_disconnect if process.facts.id in spared else "replace"

    def _is_undo(self, bundle: Bundle) -> bool:
        with self._world.committed() as tx:
            return any(each.number == bundle.generation and each.repeats for each in generations.of(tx, bundle.uid))
