"""Batches of custom reconciles on the virtual clock, with keys that are slow, hang, raise, crash or have effects."""

from __future__ import annotations

import json
from collections import Counter, defaultdict, deque
from pathlib import Path
from random import Random

import pytest

from rmctl import condition_true
from rmctl.api.http.owners.write_path import ApiWritePath
from rmctl.controllers.definitions.ipc.channel import ConnectionClosed
from rmctl.controllers.definitions.ipc.masking import SecretMask
from rmctl.controllers.definitions.runner.execution import reconcile
from rmctl.controllers.definitions.sdk.context import Cancellation
from rmctl.controllers.definitions.server.definitions import DefinitionFile
from rmctl.controllers.definitions.server.fairness import BATCH_SECONDS
from rmctl.controllers.definitions.server.reconciler import DefinitionReconciler
from rmctl.controllers.registry import WATCHES
from rmctl.resources import registry
from rmctl.resources.canonical_json import canonical
from rmctl.resources.names import Ref
from rmctl.store import events, queue, resources
from rmctl.store.auth.secrets import SecretFiles
from rmctl.store.notifications import ResourceWritten
from rmctl.store.store import Store, notifications_of
from rmctl.testing import SEALER
from tests.simulation.model.environment import Simulated
from tests.simulation.model.scheduler import Scheduler
from tests.support.owners import an_app

pytestmark = pytest.mark.slow

KEYS = 80
FAULTS = ("hangs", "raises", "crashes", "crashes-after-effect")
BEHAVIOURS = ("fast",) * 30 + ("effect", "effect", "slow", *FAULTS)
DEADLINE_SECONDS = 3.0
SLACK_SECONDS = 0.01


class SimulatedRunner:
    """A runner process and its channel. It runs the real SDK in a task."""

    pid = 0
    deadline = DEADLINE_SECONDS
    runs_batches = True

    def __init__(self, site):
        self.channel = self
        self.mask = SecretMask(SEALER)
        self.key = None
        self.count = 0
        self._site = site
        self._to_server, self._to_runner = deque(), deque()
        self._arrived, self._answered = site.scheduler.signal(), site.scheduler.signal()

    def send(self, message):
        message = json.loads(canonical(message))
        if message.get("do") == "reconcile":
            self.key = message["resource"]["metadata"]["key"]
            self.count += 1
            self._site.scheduler.spawn("runner", lambda: self._run(message), self)
        else:
            self._to_runner.append(message)
            self._answered.set()

    def receive(self, timeout=None):
        if not self._to_server:
            self._arrived.clear()
            self._arrived.wait(timeout)
        if self._to_server:
            return self._to_server.popleft()
        if self._site.scheduler.dead(self):
            raise ConnectionClosed("the peer closed the connection")
        return None

    def exit_description(self):
        return "the runner was killed"

    def location_suffix(self):
        return ""

    def kill(self):
        self._site.scheduler.kill(self)
        self.key = None
        self._arrived.set()

    def _run(self, message):
        response = reconcile(self._site.definition, message, self._ask, self._site.environment, Cancellation())
        self.key = None
        self._to_server.append(response)
        self._arrived.set()

    def _ask(self, request):
        self._answered.clear()
        self._to_server.append({"ask": request})
        self._arrived.set()
        self._answered.wait()
        return self._to_runner.popleft()


class Site:
    """A reconciler, its runner pool, and a record of what the simulated runners did. Each fault happens once."""

    def __init__(self, seed, directory):
        self.scheduler = Scheduler(seed, drift=0.0)
        self.environment = Simulated(self.scheduler, "server")
        self.store = Store.in_memory(self.environment, WATCHES)
        self.definition = an_app(self._reconcile)
        self.runners = []
        self.starts = Counter()
        self.effects = Counter()
        self.overlaps = []
        self.returned_at = {}
        self.delays = defaultdict(float)
        self.store.subscribe(self._record_delays)
        write_path = ApiWritePath(self.store, SecretFiles(directory, self.environment.token))
        self.reconciler = DefinitionReconciler(self.store, self.environment, self, self, write_path=write_path)

    def find(self, _ref):
        return DefinitionFile(Path("app.resource_manager.py"), "simulated")

    def acquire(self, *_):
        self.runners.append(SimulatedRunner(self))
        return self.runners[-1]

    def release(self, _runner, _reply):
        pass

    def retire(self, runner, *, now=False):
        if not now:
            self.scheduler.sleep(2.0)
        runner.kill()

    def _reconcile(self, ctx, app):
        key, behaviour, runner = app.key, app.spec.note, self.scheduler.current.process
        self.overlaps += [key for other in self.runners if other is not runner and other.key == key]
        self.starts[key] += 1
        self.scheduler.sleep(self.scheduler.random.uniform(0.5, 2.0) if behaviour == "slow" else 0.001)
        if "effect" in behaviour:
            fault = behaviour if self.starts[key] == 1 else ""
            ctx.effects.ensure(
                key="once",
                kind="Count",
                request={},
                observe=lambda: key if self.effects[key] else None,
                apply=lambda: self.effects.update([key]) or self._misbehave(fault, runner),
            )
        elif self.starts[key] == 1:
            self._misbehave(behaviour, runner)
        self.returned_at[key] = self.scheduler.monotonic
        return ctx.settled(conditions=[condition_true("Ready", "Done")])

    def _misbehave(self, behaviour, runner):
        if behaviour == "raises":
            raise RuntimeError("once")
        if behaviour.startswith("crashes"):
            runner.kill()
        if behaviour in FAULTS:
            self.scheduler.sleep(1e6)

    def _record_delays(self, notifications):
        for written in notifications_of(notifications, ResourceWritten):
            if (returned_at := self.returned_at.pop(written.resource.key, None)) is not None:
                self.delays[written.resource.key] = self.scheduler.monotonic - returned_at

    def converge(self, behaviours):
        self.reconciler.start()
        pending = list(behaviours.items())
        while pending:
            size = self.scheduler.random.randint(1, 30)
            group, pending = pending[:size], pending[size:]
            self.store.write(
                lambda tx, group=group: [resources.create(tx, ref_of(key), {"note": note}) for key, note in group]
            )
            self.scheduler.sleep(self.scheduler.random.uniform(0, 0.2))
        while self.store.write(queue.depth):
            self.scheduler.sleep(1.0)


def ref_of(key):
    return Ref("app", key, "default")


@pytest.mark.parametrize("seed", [*range(5), *(pytest.param(seed, marks=pytest.mark.night) for seed in range(5, 100))])
def test_no_key_suffers_from_its_neighbours(seed, tmp_path):
    registry.define("app")
    draw = Random(seed)
    behaviours = {f"k{number}": draw.choice(BEHAVIOURS) for number in range(KEYS)}
    site = Site(seed, tmp_path)
    task = site.scheduler.spawn("story", lambda: site.converge(behaviours), site.environment)
    site.scheduler.run(task.done.is_set, limit=200_000)
    with site.store.read() as tx:
        reasons = {
            key: [each.reason for each in resources.get(tx, ref_of(key)).status.conditions] for key in behaviours
        }
        blamed = {key for key in behaviours for each in events.list_for(tx, ref_of(key)) if each.severity == "Warning"}
    site.scheduler.close()
    assert max(runner.count for runner in site.runners) > 3
    assert reasons == {key: ["Done"] for key in behaviours}
    assert blamed == {key for key, behaviour in behaviours.items() if behaviour in FAULTS}
    assert site.effects == {key: 1 for key, behaviour in behaviours.items() if "effect" in behaviour}
    assert {site.starts[key] for key, behaviour in behaviours.items() if behaviour in ("fast", "slow")} == {1}
    assert site.overlaps == []
    assert max(site.delays.values()) <= BATCH_SECONDS + SLACK_SECONDS
