"""Names the `VOLUME` paths in which jobs have files, and so data without a backup, for `describe` and `doctor`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress

from rmctl.api.http.presenters.report import Section
from rmctl.controllers.fleet.volumes.image_volumes import ref_of
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.volume import Volume
from rmctl.resources.records.image_volumes import describe_files, find_job, report_key
from rmctl.store import listing, nodes, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import Corrupt


def section(tx: Tx, jobs: Iterable[Job]) -> Section:
    return Section("image-files", "Not backed up", tuple(line for job in jobs for line in _describe(tx, job)))


def describe_fleet(tx: Tx) -> list[str]:
    volumes = {(ref.project, ref.name) for ref in listing.list_refs(tx, "volume")}
    for key in (key for facts in nodes.all_facts(tx) for key, has_files in facts.image_files.items() if has_files):
        project, _, volume = key.partition("/")
        volumes.add((project, volume))
    lines: list[str] = []
    for project, name in sorted({(project, name) for project, volume in volumes if (name := find_job(volume))}):
        with suppress(Corrupt):  # reported separately
            if (job := resources.by_name(tx, Job, name, project)) is not None:
                scope = "" if project == "default" else f"in project {project}, "
                lines += (scope + line for line in _describe(tx, job))
    return lines


def _describe(tx: Tx, job: Job) -> Iterator[str]:
    """A kept path is named until its node reports it as empty."""
    for path in job.status.image_volumes if job.spec.drill is None else ():
        kept = resources.by_name(tx, Volume, ref_of(job, path).name, job.project)
        home = None if kept is None else kept.node
        facts = nodes.facts(tx, home or job.status.node or "")
        has_files = None if facts is None else facts.image_files.get(report_key(job.project, job.name, path))
        if has_files or (has_files is None and home is not None):
            yield describe_files(job.name, path, is_certain=bool(has_files))
