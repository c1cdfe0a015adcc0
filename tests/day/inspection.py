"""Reads the fleet's status, its logs and its backups, for comparison with what really happened."""

from __future__ import annotations

import io
import os
import subprocess
import tarfile
from collections.abc import Iterator
from datetime import datetime
from itertools import takewhile
from pathlib import Path
from typing import Any

from tests.day import judgements
from tests.day.judgements import Process
from tests.day.site import Site
from tests.day.workload import BUNDLES, REPLICATED, SINGLETONS, VOLUMES, version_of
from tests.support.restic import PASSWORD, snapshots_in

FINISHED_PHASES = ("done", "partial", "failed", "aborted", "lost")


def unsettled(site: Site) -> Iterator[str]:
    """Everything that is neither ready nor finished, and every difference between the status and the processes."""
    bundles = site.resources("bundle")
    yield from (f"bundle/{name} is missing" for name in BUNDLES if name not in bundles)
    for kind in ("node", "bundle", "route", "volume"):
        for name, resource in (bundles if kind == "bundle" else site.resources(kind)).items():
            if not is_ready(resource):
                yield f"{kind}/{name} is not ready: {condition(resource, 'Ready')}"
    for kind in ("drain", "migration"):
        for name, resource in site.resources(kind).items():
            if resource["status"].get("phase") not in FINISHED_PHASES:
                yield f"{kind}/{name} has not finished: {condition(resource, 'Ready')}"
    yield from judgements.status_differences(set(reported_processes(site, bundles)), set(site.job_processes()))


def is_ready(resource: Any) -> bool:
    return is_current(resource) and condition(resource, "Ready").get("status") == "True"


def is_current(resource: Any) -> bool:
    metadata, status = resource["metadata"], resource.get("status", {})
    return status.get("observedGeneration") == metadata["generation"] and "deletionTimestamp" not in metadata


def condition(resource: Any, name: str) -> dict[str, Any]:
    return next((each for each in resource.get("status", {}).get("conditions", ()) if each["type"] == name), {})


def reported_processes(site: Site, bundles: dict[str, Any]) -> Iterator[Process]:
    """The version comes from the bundle, because a ready bundle claims to run its current spec."""
    for name, job in site.resources("job").items():
        bundle, status = name.partition("/")[0], job.get("status", {})
        if bundle in bundles and status.get("phase") == "running":
            versions = {entry["jobName"]: version_of(entry["command"]) for entry in bundles[bundle]["spec"]["jobs"]}
            entry = name.rpartition("/")[2].partition("-")[0]
            yield Process(name, status.get("node", ""), status.get("instanceId", ""), versions[entry])


def audit_findings(site: Site) -> Iterator[str]:
    for audit in ("capacity", "records"):
        for finding in site.request("GET", f"/audit/{audit}")["findings"]:
            yield f"the {audit} audit found: {finding}"


def recorded_violations(site: Site) -> Iterator[str]:
    ledger = site.ledger.read()
    yield from judgements.ran_twice(ledger, SINGLETONS)
    yield from judgements.stopped_while_protected(ledger)
    yield from judgements.lost_last_ready_job(ledger, REPLICATED)
    yield from judgements.lost_writes(ledger)
    yield from judgements.ran_past_end(ledger)
    for log in sorted(site.directory.glob("*.log")):
        yield from judgements.logged_failures(log.name, log.read_text(errors="replace"))
    for name, daemon in site.daemons.items():
        if daemon.poll() is not None:
            yield f"{name} has exited with {daemon.returncode}"


def repository_of(site: Site, volume: str) -> Path:
    return site.backups / "default" / volume.replace("/", ".")


def record_backups(site: Site) -> None:
    """Read every good backup with restic itself, and enter its contents in the ledger."""
    for job, volume in VOLUMES.items():
        repository = repository_of(site, volume)
        for snapshot in snapshots_in(repository):
            if "good" in snapshot.get("tags", ()):
                began = datetime.fromisoformat(snapshot["time"]).timestamp()
                site.ledger.record("snapshot", job, _count_records(repository, snapshot["id"]), at=began)


def _count_records(repository: Path, snapshot: str) -> int:
    command = ["restic", "dump", "--no-lock", "--no-cache", f"--repo={repository}", snapshot, "/"]
    archive = subprocess.check_output(command, env={**os.environ, "RESTIC_PASSWORD": PASSWORD})
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        files = [tar.extractfile(member).read() for member in tar if Path(member.name).name == "records"]
    numbered = enumerate(b"".join(files).splitlines(), 1)
    return len(list(takewhile(lambda pair: pair[1] == b"%d" % pair[0], numbered)))
