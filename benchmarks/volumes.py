"""Measures a volume's backup, restore and move against restic and rsync alone; `volumes=MB` sets the size."""

from __future__ import annotations

import json
import os
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path

import psutil

from benchmarks.results import BenchmarkResult
from rmctl.resources.instants import instant
from tests.support.database_site import DatabaseSite, a_compose_file, a_database_site
from tests.support.restic import PASSWORD, create_repository

FILE_BYTES = 100_000
MAX_RATIO, ALLOWANCE_SECONDS, MAX_GROWTH_MIB = 1.3, 10, 30


def measure(megabytes: int = 1000) -> Iterator[BenchmarkResult]:
    with a_database_site() as site:
        site.environment["RM_SERVER_STREAMMIBPERSECOND"] = "0"
        server = site.server()
        site.add_node("a")
        site.apply(a_compose_file())
        site.insert(1000)
        site.add_node("b")
        site.back_up_with()
        site.ok("volume", "backup", "shop/pg_data")  # otherwise the first backup could save some of the files early
        source = _fill(site, megabytes)
        processes = [psutil.Process(process.popen.pid) for process in (server, *site.agents.values())]
        repository, restored, moved = (site.backups / name for name in ("bare", "restored", "moved"))
        create_repository(repository)
        restic, rsync = f"restic -q --no-cache -r {repository}", f"rsync -aHXS --numeric-ids --delete {source}/ {moved}"
        for name, command, script in (
            ("backup", "volume backup shop/pg_data", f"cd {source} && {restic} backup ."),
            (
                "restore",
                "volume restore shop/pg_data --yes --to a",
                f"{restic} restore latest --verify -t {restored} && sync -f {restored}",
            ),
            ("move", "migrate volume/shop/pg_data --to b", f"{rsync} && {rsync} --checksum && sync -f {moved}"),
        ):
            environment = {**os.environ, "RESTIC_PASSWORD": PASSWORD}
            bare, _ = _timed(partial(subprocess.run, ["sh", "-c", script], env=environment, check=True), [])
            seconds, growth = _timed(partial(site.ok, *command.split()), processes)
            limit = MAX_RATIO * bare + ALLOWANCE_SECONDS
            yield BenchmarkResult(
                f"a {name} of {megabytes:,} MB",
                f"{seconds:.1f} s; the tool alone {bare:.1f} s",
                f"≤ {limit:.1f} s",
                seconds <= limit,
            )
            text = "server {:+.1f} MiB, agents {:+.1f} and {:+.1f} MiB".format(*growth)
            yield BenchmarkResult(
                f"memory for the {name}", text, f"≤ {MAX_GROWTH_MIB} MiB", max(growth) <= MAX_GROWTH_MIB
            )
        move = site.status("volume/shop/pg_data")["finished"][0]
        downtime = instant(move["endedAt"]) - instant(move["stoppedAt"])
        yield BenchmarkResult("the downtime of that move", f"{downtime:.1f} s")


def _fill(site: DatabaseSite, megabytes: int) -> Path:
    """Add incompressible files to the volume, and return its directory."""
    (copy,) = site.status("volume/shop/pg_data")["copies"]
    directory = Path(json.loads(site.hosts["a"].podman("volume", "inspect", copy["name"]))[0]["Mountpoint"])
    (directory / "files").mkdir()
    for number in range(megabytes * 1_000_000 // FILE_BYTES):
        (directory / "files" / str(number)).write_bytes(os.urandom(FILE_BYTES))
    return directory


def _timed(work: Callable[[], object], processes: list[psutil.Process]) -> tuple[float, list[float]]:
    """Return the seconds that `work` takes, and the peak growth of each process in MiB."""
    os.sync()
    before = peaks = [process.memory_info().rss for process in processes]
    began = time.perf_counter()
    with ThreadPoolExecutor(1) as thread:
        result = thread.submit(work)
        while wait([result], timeout=0.2).not_done:
            peaks = [max(peak, process.memory_info().rss) for peak, process in zip(peaks, processes, strict=True)]
    result.result()
    return time.perf_counter() - began, [(peak - rss) / 2**20 for peak, rss in zip(peaks, before, strict=True)]
