"""The `advice` workload, and its invariant: a halted rollout's advice leads back to the last good version.

The user breaks a release through the spec, a template or a restart, makes unrelated changes around it, and then runs
whichever command the `Stalled` condition suggests. That must stop no ready job of the last good version, and must keep
the unrelated changes.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from copy import deepcopy
from functools import partial
from typing import TYPE_CHECKING, Any

from rmctl.api.http.access import audit
from rmctl.api.http.envelope import read
from rmctl.api.http.operations import batch
from rmctl.api.http.operations.undo import undo_all
from rmctl.api.http.operations.undo_step import UndoRequest
from rmctl.api.http.problems import Problem
from rmctl.api.http.queries import WriteOptions
from rmctl.api.http.write_rules.references import EXPERIMENTS
from rmctl.controllers.admission.node_service import NODE_SERVICES
from rmctl.resources import conditions
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.node_service import NodeService
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.db import meta
from rmctl.store.db.transaction import Tx
from tests.simulation import stories
from tests.simulation.model.machine import BROKEN, Process
from tests.simulation.model.undoing import CALLER
from tests.simulation.promises import WrongStop
from tests.simulation.workloads.mix import BUNDLE, SERVICE, Mix

if TYPE_CHECKING:
    from tests.simulation.world import World

TEMPLATE = Ref("template", "base", "default")
OTHER_USER = Ref("bundle", "b1", "default")
IMAGE = "app:latest"
WAIT_SECONDS = 200.0
SUGGESTED_UNDO = re.compile(r"`(rmctl undo [^`]+)`")


class AdviceMix(Mix):
    """`owner` is the bundle or node service under test, and `web` is its entry."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.update |= {"minReadySeconds": 3, "readyTimeoutSeconds": 120, "maxUnavailable": self.pick(1, 1, 2)}
        self.template: Document = {"env": {"RELEASE": "0"}}
        self.web |= {"template": TEMPLATE.name, "image": IMAGE, "container": {"pull": "always"}, "onDisconnect": "hold"}
        self.web["requirements"] = {"requiredCapacity": 0.5}
        self.owner = self.pick(BUNDLE, BUNDLE, BUNDLE, SERVICE)
        if self.owner == SERVICE:
            del self.web["jobName"]
            self.spec: Document = {"pool": "local", "update": self.update, "job": self.web}
        else:
            self.web["requirements"]["maxRestartsPerHour"] = 1000
            self.web |= {"count": self.pick(1, 2, 3), "migrationStrategy": self.pick("stopThenStart", "overlap")}
            self.spec = self.bundle
        self.is_shared = self.pick(True, False)

    def draw_traits(self) -> None:
        """The constructor draws the few that matter here."""

    def run(self) -> None:
        stories.write(self.world, lambda tx: meta.put(tx, EXPERIMENTS, [NODE_SERVICES]))
        self._apply(TEMPLATE, self.owner, *([OTHER_USER] if self.is_shared else []))
        self._await(self._is_ready, "start")
        for _ in range(self.world.profile.changes):
            if self.pick(True, False):
                self._change_unrelated()
                self._apply(self.owner)
                self._await(self._is_ready, "apply an unrelated change")
            self._fail_a_release()

    def _fail_a_release(self) -> None:
        good, template, parameters = self._versions(), deepcopy(self.template), deepcopy(self.web["parameters"])
        restarted_at, good_count, count = self.spec.get("restartedAt"), self.web.get("count", 1), None
        breakages = (self._break_spec, self._break_template, self._break_image, self._break_spec_and_template)
        for _ in range(self.pick(1, 1, 2)):
            breakage = self.pick(*breakages)
            self.world.counts[f"with {breakage.__name__.strip('_')}"] += 1
            breakage()
            if count is None and self.pick(True, False, False):
                self._change_unrelated()
            elif breakage == self._break_spec and self.web.get("count", 1) == good_count > 1 and self.pick(True, False):
                count, self.web["count"] = good_count, good_count - 1  # the undo must take the surplus job back
            self._apply(TEMPLATE, self.owner)
            self._await(self._is_halted, "halt")
        if count is None and self.pick(True, False, False):
            self._change_unrelated()
            self._apply(self.owner)
            self._await(self._is_halted, "stay halted")
        protected = list(self._untouched(good))
        self._follow_advice()
        self.template, self.web["parameters"] = template, parameters
        self.web |= {} if count is None else {"count": count}
        self.spec.pop("restartedAt", None)
        self.spec |= {} if restarted_at is None else {"restartedAt": restarted_at}
        self._await(partial(self._is_restored, protected), "recover after the suggested command")
        self._check_outcome(good)

    def _break_spec(self) -> None:
        self.web["parameters"] = {"version": self.next_version(), "exits": self.pick(0.5, 2)}

    def _break_template(self) -> None:
        self.template["env"] = {"RELEASE": f"{BROKEN} {self.next_version()}"}

    def _break_spec_and_template(self) -> None:
        self._break_spec()
        self._break_template()

    def _break_image(self) -> None:
        self.world.registry.push(IMAGE, broken=True)
        self.spec["restartedAt"] = rfc3339(self.world.scheduler.now)

    def _change_unrelated(self) -> None:
        if self.owner == SERVICE:
            self.spec["nodes"] = f"rack!=r{self.next_version()}"
        elif self.web["count"] < 4:
            self.web["count"] += 1
        else:
            self.spec["priority"] = self.next_version()

    def _apply(self, *refs: Ref) -> None:
        other = {"pool": "local", "jobs": [{"jobName": "idle", "template": TEMPLATE.name, "command": ["run"]}]}
        other["jobs"][0] |= {"startMode": "manual", "parameters": {}, "requirements": {"requiredCapacity": 0.1}}
        specs = deepcopy({TEMPLATE: self.template, self.owner: self.spec, OTHER_USER: other})
        documents = [
            {"apiVersion": "rmctl/v1", "kind": r.kind, "metadata": {"name": r.name}, "spec": specs[r]} for r in refs
        ]

        def apply(tx: Tx) -> None:
            for written in batch.apply(tx, list(map(read, documents)), WriteOptions("rmctl", caller=CALLER)):
                audit.record_write(tx, CALLER, written.resource, written.outcome, spec_changed=written.spec_changed)

        stories.write(self.world, apply)

    def _follow_advice(self) -> None:
        """Run the suggested undo once. Some users undo the owner instead, and then run the hint of a refusal."""
        message = self._condition("Stalled").message
        suggested = SUGGESTED_UNDO.search(message)
        if suggested is None:
            self.world.fail(f"{self.owner} suggests no undo: {message}")
            return
        commands = [suggested[1], *self.pick([], [], [f"rmctl undo {self.owner}"])]
        before = self._generations()

        def undo(line: str, tx: Tx) -> None:
            try:
                run_undo_command(line, tx)
            except Problem as problem:
                if line == commands[0] or not self.is_shared or problem.hint != commands[0]:
                    self.world.fail(f"`{line}` is refused: {problem.message}")
                else:
                    undo(problem.hint, tx)

        self.world.counts["undos as advised"] += 1
        stories.write(self.world, lambda tx: undo(commands[-1], tx) if self._generations(tx) == before else None)

    def _untouched(self, good: set[Any]) -> Iterator[Process]:
        """Yield the ready instances of the last good version whose jobs have not been given another."""
        for process in self._processes():
            job = self.world.watcher.jobs[process.facts.uid]
            is_held = job.status.deferred is None and job.status.observed_generation == job.generation
            if is_held and process.facts.state == "ready" and _version(process) in good:
                yield process

    def _is_restored(self, protected: list[Process]) -> bool:
        for process in protected:
            if process.stop_requested:
                self.world.fail(WrongStop(f"the suggested command has stopped {process.facts.job} in its good version"))
        return self._is_ready()

    def _check_outcome(self, good: set[Any]) -> None:
        if self._versions() != good:
            self.world.fail(f"the suggested command has left {self.owner} on {self._versions()} instead of {good}")
        if self._live().document != self.spec:
            self.world.fail(f"the suggested command has left the spec {self._live().document} instead of {self.spec}")

    def _processes(self) -> list[Process]:
        jobs = {uid for uid, job in self.world.watcher.jobs.items() if job.owner == self._live().uid}
        return [process for node in self.world.nodes for process in node.machine.alive() if process.facts.uid in jobs]

    def _versions(self) -> set[Any]:
        return {_version(process) for process in self._processes() if not process.stop_requested}

    def _live(self) -> Bundle | NodeService:
        return next(owner for owner in self.world.watcher.owners.values() if owner.ref == self.owner)

    def _generations(self, tx: Tx | None = None) -> tuple[int, int]:
        if tx is None:
            with self.world.committed() as committed:
                return self._generations(committed)
        return resources.get(tx, self.owner).generation, resources.get(tx, TEMPLATE).generation

    def _condition(self, name: str) -> conditions.Condition:
        """Return the owner's condition, or a false one until its status reflects the latest writes."""
        status = self._live().status
        is_current = (status.observed_generation, status.templates.get(TEMPLATE.name)) == self._generations()
        found = conditions.find(status.conditions, name) if is_current else None
        return found or conditions.condition(name, False, "Pending", "")

    def _is_ready(self) -> bool:
        """A node service is also ready before any node has joined."""
        wanted = len(self.world.nodes) if self.owner == SERVICE else self.web["count"]
        ready = sum(process.facts.state == "ready" for process in self._processes())
        return ready == wanted and self._condition("Ready").status == "True"

    def _is_halted(self) -> bool:
        return self._condition("Stalled").reason == "RolloutFailed"

    def _await(self, reached: Callable[[], bool], goal: str) -> None:
        deadline = self.world.scheduler.monotonic + WAIT_SECONDS
        while not reached():
            if self.world.scheduler.monotonic > deadline:
                self.world.fail(f"{self.owner} does not {goal}: {self._live().status.conditions}")
                return
            self.world.scheduler.sleep(1.0)


def run_undo_command(line: str, tx: Tx) -> None:
    """Run a command such as `rmctl undo bundle/b0 template/base`. Raises Problem if it is refused."""
    refs = [Ref(*word.split("/"), "" if word == str(SERVICE) else "default") for word in line.split()[2:]]
    tx.attempt(lambda part: undo_all(part, list(map(UndoRequest, refs)), WriteOptions("rmctl"), CALLER))


def _version(process: Process) -> tuple[object, ...]:
    spec = process.command.spec
    return spec.env["RELEASE"], spec.parameters["version"], process.image_digest
