"""The job fields that follow from a bundle's `network` and `volumes`, and the settings that they exclude."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.job import JobSpec
from rmctl.resources.records.images import split_mode
from rmctl.resources.validation import FieldError

PRIVATE = "network: private"


def sharing_entries(spec: BundleSpec, merged: Sequence[Document]) -> tuple[str, ...]:
    """Return the entries that share the replica's private network or data, and therefore its node.

    `merged` holds each entry merged with its template.
    """
    entries = zip(spec.jobs, merged, strict=True)
    return tuple(
        entry.job_name for entry, work in entries if shares_node(spec.network, _mounted_volumes(spec, work), work)
    )


def shares_node(network: str | None, bundle_volumes: Sequence[str], work: Document) -> bool:
    """Like `JobSpec.shares_replica`, for a document."""
    if network == "private" or bundle_volumes:
        return True
    sources = map(split_mode, work.get("container", {}).get("volumes", {}).values())
    return network == "spread" and any(source.startswith("/") and not mode for source, mode in sources)


def replica_fields(spec: BundleSpec, merged: Sequence[Document], index: int) -> Document:
    """Return the fields that the bundle's `network` and `volumes` set in the jobs of one entry."""
    mounted = _mounted_volumes(spec, merged[index])
    fields = {
        "network": spec.network,
        "hostNames": _host_names(spec, merged) if _joins_network(spec, merged[index]) else None,
        "bundleVolumes": mounted,
        "usedVolumes": {volume.name: volume.use for volume in spec.volumes if volume.use and volume.name in mounted},
        "persistentVolumes": spec.persistent_volumes and "image" in merged[index],
    }
    return {name: value for name, value in fields.items() if value}


def _mounted_volumes(spec: BundleSpec, work: Document) -> list[str]:
    sources = work.get("container", {}).get("volumes", {}).values()
    return sorted({split_mode(source)[0] for source in sources}.intersection(spec.volume_names))


def _joins_network(spec: BundleSpec, work: Document) -> bool:
    return spec.network is not None and "image" in work and "network" not in work.get("container", {})


def _host_names(spec: BundleSpec, merged: Sequence[Document]) -> dict[str, list[str]]:
    return {
        job: list(dict.fromkeys((job, entry.job_name, *work.get("container", {}).get("aliases", ()))))
        for entry, work in zip(spec.jobs, merged, strict=True)
        if _joins_network(spec, work)
        for job in entry.members
    }


def replica_conflicts(spec: JobSpec) -> Iterator[tuple[str, str]]:
    """Yield (field, error) for each setting of a job that cannot work with, or without, a shared network or volume."""
    if spec.network is None and spec.container is not None and spec.container.aliases:
        yield "container.aliases", f"requires {PRIVATE} in the bundle's spec"
    if spec.network is not None and spec.migration_strategy != "stopThenStart":
        problem = f"cannot be combined with network: {spec.network}, whose jobs all stop before they move"
        problem += "; use stopThenStart"
        alternative = "With two or more members, one keeps running during an update"
        yield "migrationStrategy", f'"{spec.migration_strategy}" {problem}. {alternative}'
    if spec.guest_of is not None:
        yield from (("guestOf", problem) for problem in _guest_conflicts(spec))
    if spec.shares_replica or spec.network:
        feature = PRIVATE if spec.network else f'the bundle volume "{spec.bundle_volumes[0]}"'
        problem = f"cannot be combined with {feature}, which keeps the jobs on one node; use a separate bundle"
        if spec.network == "spread":
            problem = "cannot be combined with network: spread; use a separate bundle"
        yield from ((field, problem) for field, value in (("tasks", spec.tasks), ("gang", spec.gang_size)) if value)


def _guest_conflicts(spec: JobSpec) -> Iterator[str]:
    """A guest has one address on one node, and does not follow the replica when that moves."""
    if spec.image is None or spec.node is None or not spec.run_to_completion:
        yield "requires image, node and runToCompletion"
    if spec.network is not None or (spec.container is not None and spec.container.network is not None):
        yield "cannot be combined with the bundle's network or container.network"
    if spec.tasks is not None or spec.gang_size is not None or spec.migration_strategy != "stopThenStart":
        yield "cannot be combined with tasks, gang, or a migrationStrategy other than stopThenStart"


def separation_problems(spec: BundleSpec, sharing: Sequence[str]) -> Iterator[FieldError]:
    """Report `separateFrom` between entries that share the replica's node, and `node` fields that disagree."""
    causes = {"private": f"{PRIVATE} keeps all jobs", "spread": "jobs with a bundle volume or a writable directory run"}
    cause = causes.get(spec.network or "", "jobs that mount a bundle volume run")
    pinned = next((entry for entry in spec.jobs if entry.job_name in sharing and entry.node is not None), None)
    for index, entry in enumerate(spec.jobs):
        if entry.job_name not in sharing:
            continue
        for other in entry.separate_from:
            if other in sharing and (other != entry.job_name or entry.count > 1):
                problem = f'cannot be separated from "{other}": {cause} on one node'
                yield FieldError(f"spec.jobs[{index}].separateFrom", problem)
        if pinned is not None and entry.node not in (None, pinned.node):
            problem = f'"{entry.node}" differs from the node of "{pinned.job_name}", "{pinned.node}"'
            yield FieldError(f"spec.jobs[{index}].node", f"{problem}: {cause} on one node")
