"""What the operator does during a day, and the faults that strike."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from itertools import count
from random import Random
from typing import NamedTuple

import psutil

from tests.day.site import CONTAINER_NODES, NODES, Site
from tests.day.workload import BUNDLES, SERVICES, VOLUMES, Workload

SILENCE_SECONDS = 18
"""Long enough for a node to be silent, and too short for it to be lost or to fence its jobs."""
LOSS_SECONDS = 70
MOVABLE_JOBS = ("web/web", "web/web-2", "channel/primary/playout", "held/one", "fenced/one", "filler/fill")
NO_WAIT = "--wait=false"


class Action(NamedTuple):
    name: str
    weight: int
    perform: Callable[[], object]


class Operator:
    """Commands do not wait for their results, and outages run in the background, so their effects overlap."""

    def __init__(self, site: Site, workload: Workload, threads: ThreadPoolExecutor, *, spare_servers: bool) -> None:
        self.protected: list[str] = []
        self._site, self._workload, self._threads = site, workload, threads
        self._versions = count(1)
        self._outages: list[Future[None]] = []
        self._end = 0
        self._server_weight = 0 if spare_servers else 1

    def choose(self, random: Random, *, is_calm: bool) -> Action:
        """The choice depends only on `random`, never on the fleet's state."""
        actions = self._harmless(random) if is_calm else self._harmless(random) + self._drastic(random)
        return random.choices(actions, [action.weight for action in actions])[0]

    def _harmless(self, random: Random) -> list[Action]:
        """The manual promises that none of these stops a protected job, or a service's last ready job."""
        node, service, bundle = random.choice(NODES), random.choice(SERVICES), random.choice(BUNDLES)
        volume, server = random.choice(list(VOLUMES.values())), random.choice(list(self._site.servers))
        flaw, role = random.choice(("-crashes", "-missing")), random.choice(("primary", "backup"))
        run = self._command
        return [
            Action("update", 8, partial(self.deploy, bundle)),
            Action("broken update", 2, partial(self.deploy, service, flaw)),
            Action("undo", 1, run("undo", f"bundle/{service}", NO_WAIT)),
            Action("promote", 1, run("promote", "web", NO_WAIT)),
            Action("restart", 2, run("restart", f"bundle/{service}", NO_WAIT)),
            Action("scale", 1, partial(self._scale, random.randint(2, 4))),
            Action("set an end", 1, partial(self.deploy, "show")),
            Action("urgent work", 1, partial(self.deploy, "urgent")),
            Action("drain", 2, run("drain", node, "--timeout=40s", "--move-volumes", NO_WAIT)),
            Action("uncordon", 3, run("uncordon", *NODES)),
            Action("migrate", 3, run("migrate", random.choice(MOVABLE_JOBS), NO_WAIT)),
            Action("move a volume", 3, run("migrate", f"volume/{volume}", NO_WAIT)),
            Action("back up", 3, partial(self.back_up, volume)),
            Action("switch", 1, partial(self._switch, role)),
            Action("freeze an agent", 3, self._outage(self._freeze, node, SILENCE_SECONDS)),
            Action("restart an agent", 1, self._outage(self._kill, node, 1)),
            Action("restart a server", self._server_weight, self._outage(self._kill, server, 1)),
        ]

    def _drastic(self, random: Random) -> list[Action]:
        node, server = random.choice(NODES), random.choice(list(self._site.servers))
        seconds, stop = random.choice((5, SILENCE_SECONDS, LOSS_SECONDS)), random.choice((self._kill, self._freeze))
        without_engine = random.choice([name for name in NODES if name not in CONTAINER_NODES])
        run, reason = self._command, "--reason=storm"
        return [
            Action("kill a job", 5, partial(self._kill_job, random.choice(BUNDLES))),
            Action("restart a job", 2, run("restart", f"job/{random.choice(MOVABLE_JOBS)}", NO_WAIT)),
            Action("evict", 1, run("evict", node, reason, "--yes", NO_WAIT)),
            Action("force a drain", 1, run("drain", node, "--force", reason, "--timeout=20s", NO_WAIT)),
            Action("delete", 2, run("delete", f"bundle/{random.choice(BUNDLES)}", NO_WAIT)),
            Action("agent outage", 2, self._outage(stop, node, seconds)),
            Action("server outage", 2 * self._server_weight, self._outage(stop, server, min(seconds, SILENCE_SECONDS))),
            Action("partition", 3, self._outage(self._partition, node, seconds)),
            Action("power cut", 2, self._outage(self._cut_power, without_engine, seconds)),
        ]

    def _command(self, *args: str) -> Callable[[], bool]:
        return partial(self._site.operate, *args)

    def deploy(self, name: str, flaw: str = "") -> bool:
        version = f"v{next(self._versions)}{flaw}"
        spec = self._workload.spec(name, version)
        if name == "show":
            # The end only moves forward and is recorded first, so the ledger's end is never earlier than the fleet's.
            self._end = max(self._end, int(time.time()) + 25)
            self._site.ledger.record("end", name, self._end)
            spec["endDateTime"] = datetime.fromtimestamp(self._end, UTC).isoformat()
        self._site.note(f"applying {name} {version}")
        return self._site.put("bundle", name, spec)

    def protect(self, subject: str) -> None:
        if self._site.operate("protect", _reference(subject), "--for=1h"):
            self.protected.append(subject)

    def _scale(self, jobs: int) -> None:
        if "web" not in self.protected:  # a lower count overrides a protection
            self._site.operate("scale", "web/web", str(jobs), NO_WAIT)

    def _switch(self, role: str) -> None:
        if "channel/primary/mixer" not in self.protected:  # and so does an explicit switch
            self._site.operate("switch", "channel", "--to", role)

    def back_up(self, volume: str) -> None:
        """`rmctl volume backup` would wait for as long as a protection lasts."""
        self._site.note(f"backing up {volume}")
        path = f"/namespaces/default/volumes/{volume.replace('/', '.')}/operation"
        self._site.request("POST", path, {"action": "backup"})

    def _kill_job(self, bundle: str) -> None:
        jobs = self._site.job_processes()
        if job := min((job for job in jobs if job.job.startswith(f"{bundle}/")), default=None):
            self._site.note(f"killing {job}")
            with suppress(psutil.NoSuchProcess):
                jobs[job].kill()

    def _outage(self, fault: Callable[[str, int], None], name: str, seconds: int) -> Callable[[], None]:
        site = self._site

        def suffer() -> None:
            fault(name, seconds)
            site.ledger.record("repair", name)
            site.note(f"{name} is back")
            if name in NODES:
                time.sleep(5)  # without a heartbeat in between, two short outages would add up to a long one
            site.down.remove(name)

        def begin() -> None:
            if name not in site.down:
                site.down.add(name)
                site.ledger.record("fault", name)
                site.note(f"{fault.__name__.strip('_')} {name} for {seconds} s")
                self._outages.append(self._threads.submit(suffer))

        return begin

    def _freeze(self, name: str, seconds: int) -> None:
        self._site.daemons[name].send_signal(signal.SIGSTOP)
        time.sleep(seconds)
        self._site.daemons[name].send_signal(signal.SIGCONT)

    def _kill(self, name: str, seconds: int) -> None:
        daemon = self._site.daemons[name]
        daemon.kill()
        assert daemon.wait() == -signal.SIGKILL, f"{name} had already exited with {daemon.returncode}"
        time.sleep(seconds)
        self._site.start(name)

    def _partition(self, node: str, seconds: int) -> None:
        self._site.cut(node)
        time.sleep(seconds)
        self._site.heal(node)

    def _cut_power(self, node: str, seconds: int) -> None:
        self._site.machines[node].kill_all()
        self._kill(node, seconds)

    def await_repairs(self) -> None:
        while self._outages:
            self._outages.pop().result()

    def lift_restrictions(self) -> None:
        while self.protected:
            self._site.operate("protect", _reference(self.protected.pop()), "--clear")
        self._site.operate("uncordon", *NODES)


def _reference(subject: str) -> str:
    return f"job/{subject}" if "/" in subject else f"bundle/{subject}"
