"""Fault injection for three servers and their PostgreSQL: `python -m tests.failover [SECONDS [AGENTS [SEED]]]`.

First, one server is killed and another hangs for a minute. Then faults are injected in turn while bundles are applied.
At the end, every bundle must have started exactly once, and a watch on each server must have seen every revision.
"""

from __future__ import annotations

import itertools
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from random import Random

from tests.support.postgres import Postgres, end_connections, query
from tests.support.servers import Servers, Watch, some_servers
from tests.support.waiting import until

JOBS_PER_NODE = 10
HUNG_SECONDS = 60
NODE_OF_NEW_JOB = "SELECT status::json->>'node' FROM resources WHERE kind = 'job' AND starts_with(name, 'meanwhile.')"
STALLED_SERVER_MESSAGE = "terminated the connection of a stalled server"
FAULTS = ("kill -9", "ended connections", "hung server", "database crash")


def apply(servers: Servers, bundle: str, random: Random) -> str:
    until(lambda: servers.apply(bundle, random.choice(list(servers.running))))
    return bundle


def lose_two_servers(servers: Servers, random: Random) -> str:
    def seconds_until(done: Callable[[], bool]) -> float:
        until(done)
        return time.monotonic() - start

    before = servers.nodes()
    print(f"nodes by server: {dict(Counter(before.values()))}", flush=True)
    start = time.monotonic()
    servers.kill("a")
    servers.hang("b")
    with ThreadPoolExecutor() as pool:
        back = pool.submit(seconds_until, lambda: set(servers.nodes().values()) == {"c"})
        bundle = apply(servers, "meanwhile", random)
        runs = seconds_until(lambda: bundle in servers.running_bundles())
    print(f"a killed, b hung: agents back in {back.result():.1f} s, new job running after {runs:.1f} s", flush=True)
    ((node,),) = query(servers.url, NODE_OF_NEW_JOB)
    held_lock = STALLED_SERVER_MESSAGE in (servers.fleets["c"].directory / "server.log").read_text()
    print(f"b held the write lock: {held_lock}; the new job's node was on server {before[node]}", flush=True)
    time.sleep(max(start + HUNG_SECONDS - time.monotonic(), 0))
    servers.resume("b")
    servers.start("a")
    return bundle


def inject_fault(fault: str, servers: Servers, database: Postgres, random: Random) -> None:
    name = random.choice([name for name in servers.nodes().values() if name] or list(servers.running))
    match fault:
        case "kill -9":
            servers.kill(name)
            servers.start(name)
        case "ended connections":
            end_connections(servers.url)
        case "hung server":
            servers.hang(name)
            time.sleep(random.choice((2, 8, 20, HUNG_SECONDS)))
            servers.resume(name)
        case "database crash":
            database.crash()
            time.sleep(random.choice((0, 3, 15)))
            database.start()


def keep_applying(servers: Servers, done: threading.Event, random: Random) -> list[str]:
    numbers = itertools.takewhile(lambda _: not done.wait(random.uniform(0, 2)), itertools.count())
    return [apply(servers, f"later-{number}", random) for number in numbers]


def main(seconds: int = 600, agents: int = 30, seed: int = 1) -> int:
    random, faults, done = Random(seed), Counter[str](), threading.Event()
    with closing(Postgres()) as database, some_servers(database.create(), "abc") as servers:
        for name in servers.fleets:
            servers.start(name)
        watches = [Watch(servers, name) for name in servers.fleets]
        for number in range(agents):
            servers.add_agent(f"node-{number}")
        bundles = {apply(servers, f"first-{number}", random) for number in range(JOBS_PER_NODE * agents)}
        until(lambda: servers.running_bundles() == bundles)
        bundles.add(lose_two_servers(servers, random))
        with ThreadPoolExecutor() as pool:
            later = pool.submit(partial(keep_applying, servers, done, Random(seed + 1)))
            end = time.monotonic() + seconds
            try:
                for fault in itertools.takewhile(lambda _: time.monotonic() < end, itertools.cycle(FAULTS)):
                    inject_fault(fault, servers, database, random)
                    faults[fault] += 1
                    time.sleep(random.uniform(0, 8))
            finally:
                done.set()
        bundles.update(later.result())
        print(f"faults: {dict(faults)}; waiting for {len(bundles)} bundles", flush=True)
        until(lambda: servers.running_bundles() == set(servers.starts()) == bundles)
        revisions = [watch.finish() for watch in watches]
        problems = [f"{name} started {times} times" for name, times in servers.starts().items() if times > 1]
        problems += [
            result.out for check in ("capacity", "verify") if (result := servers.first.rmctl("audit", check)).code
        ]
        problems += servers.errors()
    print(*problems, f"{len(bundles)} bundles, watches with {revisions} revisions, {len(problems)} problems", sep="\n")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
