"""A day's course: rounds of random actions, each followed by healing and a judgement."""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Callable, Iterable
from itertools import count
from random import Random

from tests.day import inspection
from tests.day.actions import Operator
from tests.day.inspection import condition, is_current
from tests.day.site import EDGE_NODE, NODES, Site
from tests.day.workload import BUNDLES, PROTECTABLE, VOLUMES, version_of
from tests.support.builders import a_pool
from tests.support.restic import PASSWORD, create_repository
from tests.support.traffic_clients import Requests, in_background
from tests.support.traffic_scenarios import HOST
from tests.support.waiting import until

ACTIONS_PER_ROUND = 25
PAUSES_SECONDS = (0.2, 0.5, 1, 2, 4)
REQUEST_PAUSE_SECONDS = 0.1
SETTLE_SECONDS = 180
AUDIT_SECONDS = 30
POLL_SECONDS = 2
POOL = a_pool(
    tiers=[{"name": "local", "kind": "local-servers", "scaleOut": "fixed", "packingStrategy": "spread"}],
    queue={"backfill": True},
    disruption={"maxMoving": 2},
    maxRestartsPerHour=1000,
)


class Day:
    """Calm rounds alternate with storms. A violation ends the day after its round."""

    def __init__(self, site: Site, operator: Operator, seed: int) -> None:
        self.actions = Counter[str]()
        self.requests = Counter[str]()
        self._site, self._operator, self._seed = site, operator, seed

    def set_up(self) -> list[str]:
        site = self._site
        site.apply("pool", "default", POOL)
        for node in NODES:
            site.start(node)
        site.apply("edge", "edge", {"nodes": "edge=yes"})
        site.set_certificate("lan", HOST)
        site.ok("secret", "set", "backups", "password", stdin=PASSWORD)
        for name in BUNDLES:
            assert self._operator.deploy(name), f"bundle/{name} was refused: see operator.log"
        until(lambda: site.resources("volume"), lambda volumes: volumes.keys() >= set(VOLUMES.values()))
        for volume in VOLUMES.values():
            create_repository(inspection.repository_of(site, volume))
            backup = {"to": str(site.backups), "secret": "backups"}
            if volume.startswith("store/"):
                backup |= {"stop": True, "schedule": {"cron": "*/2 * * * *"}}
            site.apply("volume", volume, {"backup": backup})
        return self._settle()

    def run(self, minutes: float) -> list[str]:
        """The last round's actions stop when the time is up. Its healing comes on top."""
        deadline = time.monotonic() + minutes * 60
        for number in count(1):
            violations = self._round(number, deadline)
            if violations or time.monotonic() >= deadline:
                break
        inspection.record_backups(self._site)
        return list(dict.fromkeys([*violations, *inspection.recorded_violations(self._site)]))

    def _round(self, number: int, deadline: float) -> list[str]:
        site, random, is_calm = self._site, Random(f"{self._seed}/{number}"), number % 2 == 1
        weather = "calm" if is_calm else "storm"
        site.note(f"round {number}: {weather}")
        for subject in random.sample(PROTECTABLE, 3):
            self._operator.protect(subject)
        # A stop that was decided before the protection, as for a scheduled backup, has to finish first.
        if problems := _persisting(lambda: inspection.unsettled(site), SETTLE_SECONDS):
            return [f"not settled before round {number}: {problem}" for problem in problems]
        site.ledger.record(weather)
        for subject in self._operator.protected:
            site.ledger.record("protect", subject)
        client = Requests(site, site.machines[EDGE_NODE].ip, HOST, REQUEST_PAUSE_SECONDS)
        with in_background(client.run):
            self._act(random, deadline, is_calm=is_calm)
            site.ledger.record("heal")
            site.note("healing")
            healing_began = time.monotonic()
            self._operator.lift_restrictions()
            violations = self._settle() or _persisting(lambda: inspection.audit_findings(site), AUDIT_SECONDS)
        for failure, times in Counter(map(repr, client.failures)).items():
            site.note(f"{times} requests failed with {failure}")
        self.requests.update({"sent": len(client.bodies) + len(client.failures), weather: len(client.failures)})
        print(
            f"round {number} ({weather}): healing took {time.monotonic() - healing_began:.0f} s;",
            f"{len(client.failures)} of {len(client.bodies) + len(client.failures)} requests failed",
            flush=True,
        )
        return [*violations, *inspection.recorded_violations(site)]

    def _act(self, random: Random, deadline: float, *, is_calm: bool) -> None:
        for _ in range(ACTIONS_PER_ROUND):
            if time.monotonic() >= deadline:
                break
            action = self._operator.choose(random, is_calm=is_calm)
            self.actions[action.name] += 1
            action.perform()
            time.sleep(random.choice(PAUSES_SECONDS))
        self._operator.await_repairs()

    def _settle(self) -> list[str]:
        def attend_and_inspect() -> Iterable[str]:
            self._attend_to_bundles()
            self._attend_to_backups()
            return inspection.unsettled(self._site)

        problems = _persisting(attend_and_inspect, SETTLE_SECONDS)
        return [f"not settled after {SETTLE_SECONDS} s: {problem}" for problem in problems]

    def _attend_to_bundles(self) -> None:
        """Do only what the manual leaves to an operator, so that no fault of the fleet is repaired by accident."""
        bundles = self._site.resources("bundle")
        for name in BUNDLES:
            bundle = bundles.get(name)
            if bundle is None or any("-" in version_of(entry["command"]) for entry in bundle["spec"]["jobs"]):
                self._operator.deploy(name)
            elif is_current(bundle) and "rmctl promote" in str([condition(bundle, t) for t in ("Ready", "Stalled")]):
                self._site.operate("promote", name, "--wait=false")

    def _attend_to_backups(self) -> None:
        """A backup that an outage has interrupted is retried only after ten minutes, unless an operator asks for it."""
        for name, volume in self._site.resources("volume").items():
            if f"or run `rmctl volume backup {name}`" in str(condition(volume, "Ready")):
                self._operator.back_up(name)

    def save_state(self) -> None:
        kinds = ("node", "bundle", "job", "volume", "route", "drain", "migration")
        state = {kind: self._site.resources(kind) for kind in kinds}
        state["events"] = self._site.request("GET", "/events?limit=10000")["items"]
        (self._site.directory / "state.json").write_text(json.dumps(state, indent=1))


def _persisting(find: Callable[[], Iterable[str]], seconds: float) -> list[str]:
    """Poll until nothing is found, and otherwise return what is left after this time."""
    deadline = time.monotonic() + seconds
    while (problems := list(find())) and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)
    return problems
