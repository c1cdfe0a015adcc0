"""The extra steps for a bundle that comes from a compose file: its flags, pool, data guard and ports."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Sequence
from functools import cache, partial
from pathlib import Path
from typing import NamedTuple

from rmctl.cli.client import volumes
from rmctl.cli.client.fetching import fetch_all, fetch_jobs, find
from rmctl.cli.client.kinds import BUNDLE, POOL, VOLUME
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target
from rmctl.cli.compose.deployment import BUILT_FROM_ANNOTATION, DeployedImages, MountPoint
from rmctl.cli.errors import UsageError
from rmctl.cli.manifests.compose_options import ComposeOptions
from rmctl.cli.manifests.documents import load
from rmctl.cli.manifests.manifest import Manifest
from rmctl.cli.manifests.variables import parse_flags
from rmctl.cli.output.terminal import safe, warn
from rmctl.cli.views.changes import item_name, volume_name
from rmctl.cli.views.wire import job_entries, metadata, name, spec, status
from rmctl.resources.canonical_json import Document
from rmctl.resources.labels import COMPOSE_LABEL
from rmctl.resources.manifests.manifest import API_VERSION
from rmctl.resources.names import ROLES
from rmctl.resources.records.plan import Item
from rmctl.resources.status.addresses import published_endpoints

DEFAULT_POOL = "default"
DIRECTORY_ANNOTATION = "compose.rmctl/directory"
VARIABLES_ANNOTATION = "compose.rmctl/variables"
"""The names of the variables that the deployed values came from."""
COMMON_DIRECTORIES = ("app", "compose", "deploy", "deployment", "docker", "docker-compose", "infra", "prod", "src")
"""These names say nothing about a project, so their parent has to. Other parents differ from computer to computer."""


class ServerDeployment:
    """Asks the server only if the project has `build`, or mounts a local directory that has content."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._find = cache(partial(find, session))

    @property
    def project(self) -> str:
        return self._session.project

    def has_volume(self, bundle: str, volume: str, mounts: Collection[MountPoint]) -> bool:
        live = spec(self._find(Target(BUNDLE, bundle)) or {})
        sources, points = _mounts(live), {(mount.job, mount.target) for mount in mounts}
        if any(sources.get(point, "").removesuffix(":ro") == volume for point in points):
            return True
        copies = {(job["jobName"], path) for job in live.get("jobs", ()) for path in job.get("files") or ()}
        if points & copies or not any(mount.is_writable for mount in mounts):
            return False
        # The service is new, or is coming back after its bundle was deleted or its profile was inactive.
        stored = self._find(Target(VOLUME, f"{bundle}.{ROLES[0]}.{volume}"))
        return any(not copy.get("deleted") for copy in volumes.copies_in(stored, "current", "unclaimed"))

    def import_command(self, volume: str) -> str:
        return self._session.command("volume import", volume)

    def read_images(self, bundle: str) -> DeployedImages:
        live = self._find(Target(BUNDLE, bundle)) or {}
        images = {job: entry.get("image") or "" for job, entry in job_entries(live).items()}
        try:
            record = json.loads(metadata(live)["annotations"][BUILT_FROM_ANNOTATION])
            built_from = {job: list(map(str, values)) for job, values in record.items()}
        except (AttributeError, KeyError, TypeError, ValueError):  # it is missing, or has been edited
            built_from = {}
        return DeployedImages(images, built_from)


def load_manifests(
    session: Session,
    files: Sequence[str],
    recursive: bool,
    options: ComposeOptions,
    *,
    names_only: bool = False,
    offline: bool = False,
    prunes: bool = False,
    variables: Sequence[str] | None = None,
) -> list[Manifest]:
    """Load the files of a command's -f flags. `variables` are its --var flags. Raises BadManifest."""
    if not offline:
        options = options._replace(deployment=ServerDeployment(session))
    manifests = load(
        files,
        recursive=recursive,
        compose=options,
        names_only=names_only,
        prunes=prunes,
        variables=parse_flags(variables),
    )
    if any(manifest.is_compose for manifest in manifests):
        warn_of_project_flag(session, options)
    return manifests


def warn_of_project_flag(session: Session, options: ComposeOptions) -> None:
    """Warn if -p may have been meant as compose's project name."""
    if session.flags.has_p and not options.name:
        warn(f"-p selects the rmctl project, as -n does; the equivalent of compose's -p is --name {session.project}")


def complete_manifests(session: Session, manifests: list[Manifest], *, may_ask: bool = False) -> None:
    """Give a compose bundle its pool and missing volumes. With `may_ask`, what looks like an accident needs consent.

    Raises CliError.
    """
    manifest = next((manifest for manifest in manifests if manifest.is_compose), None)
    if manifest is None:
        return
    manifests[-1:-1] = list(_missing_volumes(session, manifest, manifests))
    live = find(session, Target(BUNDLE, manifest.name))
    if live is not None:
        _refuse_blanked_values(manifest, live)
    _record_variables(manifest, live)
    _record_directory(manifest, live)
    for doubt in _list_doubts(session, manifest, live):
        if may_ask:
            volumes.confirm(f"{doubt.consequence}.", yes=False, remedy=doubt.remedy)
        else:
            warn(safe(f"{doubt.consequence}; {doubt.remedy}"))
    if "pool" not in spec(manifest.document):
        pool = _default_pool(session, manifests) if live is None else spec(live).get("pool", DEFAULT_POOL)
        manifest.document["spec"] = {"pool": pool, **spec(manifest.document)} if pool else spec(manifest.document)


def _refuse_blanked_values(bundle: Manifest, live: Document) -> None:
    """Raise UsageError. A value that leaves the secret is evidence too, since the record may be missing or outdated."""
    recorded, deployed = _list_variables(live), job_entries(live)
    removed = {
        (job, key)
        for job, entry in job_entries(bundle.document).items()
        for key in deployed.get(job, {}).get("secretEnv") or ()
        if key not in (entry.get("secretEnv") or ())
    }
    blanked = sorted(name for name, keys in bundle.variables.unset.items() if name in recorded or keys & removed)
    if not blanked:
        return
    first, names = blanked[0], ", ".join(f'"{name}"' for name in blanked)
    subject, them = (f"variable {names} is", "it") if len(blanked) == 1 else (f"variables {names} are", "them")
    raise UsageError(
        safe(f"{subject} not set, but bundle/{bundle.name} is deployed with a value for {them}"),
        hint=safe(f"set {them} in .env or the shell; for an empty value, set {first}= or write ${{{first}:-}}"),
    )


def _record_variables(bundle: Manifest, live: Document | None) -> None:
    """A bundle without the record gets one only with another change, so that an unchanged file stays unchanged."""
    deployed = job_entries(live or {})
    is_changed = any(
        deployed.get(job, {}).get(key) != value
        for job, entry in job_entries(bundle.document).items()
        for key, value in entry.items()
        if key not in ("secretEnv", "files")  # the server adds revisions to these
    )
    if bundle.variables.with_value and (is_changed or _list_variables(live or {})):
        annotations = bundle.document["metadata"].setdefault("annotations", {})
        annotations[VARIABLES_ANNOTATION] = ",".join(sorted(bundle.variables.with_value))


def _list_variables(bundle: Document) -> list[str]:
    names: str = (metadata(bundle).get("annotations") or {}).get(VARIABLES_ANNOTATION, "")
    return names.split(",") if names else []


def _record_directory(bundle: Manifest, live: Document | None) -> None:
    """A bundle that was created without the record does not get one, which would count as a change."""
    directory = bundle.named_after
    if directory is None or directory.name.lower() not in COMMON_DIRECTORIES:
        return
    if live is None or _find_directory(live) is not None:
        annotations = bundle.document["metadata"].setdefault("annotations", {})
        annotations[DIRECTORY_ANNOTATION] = _with_parent(directory)


def _with_parent(directory: Path) -> str:
    return f"{directory.parent.name}/{directory.name}"


def _find_directory(bundle: Document) -> str | None:
    directory: str | None = (metadata(bundle).get("annotations") or {}).get(DIRECTORY_ANNOTATION)
    return directory


class _Doubt(NamedTuple):
    consequence: str
    remedy: str


def _list_doubts(session: Session, bundle: Manifest, live: Document | None) -> list[_Doubt]:
    if live is None:
        return list(filter(None, [_find_former_name(session, bundle)]))
    return list(filter(None, [_find_other_project(bundle, live), _find_skipped_services(session, bundle, live)]))


def _find_other_project(bundle: Manifest, live: Document) -> _Doubt | None:
    """Two projects may both be in a directory such as `docker`."""
    if bundle.named_after is None or not (running := job_entries(live)):
        return None
    theirs, ours = _find_directory(live), _find_directory(bundle.document)
    if theirs and ours and theirs != ours:
        evidence = f"was deployed from {theirs}, not {ours}"
    elif running.keys().isdisjoint(job_entries(bundle.document)):
        evidence = "has this directory's name, but none of its services"
    else:
        return None
    return _Doubt(
        f"bundle/{bundle.name} {evidence}. The file replaces {', '.join(running)}, and takes over the volumes of the "
        "same names",
        f"for a separate project, pass --name with another name; to replace this one, pass --name {bundle.name}",
    )


def _find_former_name(session: Session, bundle: Manifest) -> _Doubt | None:
    """A project that gains a `name` or COMPOSE_PROJECT_NAME leaves its data with the bundle of its directory's name."""
    directory = bundle.renamed_from
    if directory is None:
        return None
    from rmctl.cli.manifests.compose import default_bundle_name

    if not (default := default_bundle_name(directory)):
        return None
    former = find(session, Target(BUNDLE, default))
    if former is None or _find_directory(former) not in (None, _with_parent(directory)):
        return None
    if not job_entries(former).keys() <= job_entries(bundle.document).keys():
        return None
    return _Doubt(
        f"bundle/{name(former)} has this directory's name and the same services. The file starts a second copy, "
        f"bundle/{bundle.name}, with empty volumes",
        f"to update the existing bundle, pass --name {name(former)}; for a second copy, pass --name {bundle.name}",
    )


def _find_skipped_services(session: Session, bundle: Manifest, live: Document) -> _Doubt | None:
    """Compose leaves the services of an inactive profile running, but a bundle has only the entries that it lists."""
    skipped = {job: flags for job, flags in bundle.skipped_services.items() if job in job_entries(live)}
    if not skipped:
        return None
    jobs = fetch_jobs(session, bundle.name)
    active = (spec(job) for job in jobs if spec(job).get("active", True) and status(job).get("phase") != "completed")
    entries = {job["jobName"]: job["jobName"].removesuffix(f"-{job.get('member')}") for job in active}
    running = sorted(job for job, entry in entries.items() if entry in skipped)
    if not running:
        return None
    flags = " and ".join(dict.fromkeys(skipped[entries[job]] for job in running))
    stop = session.command("stop", *(f"{bundle.name}/{job}" for job in running), "--now")
    return _Doubt(
        f"this stops and removes the running services of inactive profiles: {', '.join(running)}",
        f"to keep them, pass {flags}; to remove them, first run `{stop}`",
    )


def _missing_volumes(session: Session, bundle: Manifest, manifests: Sequence[Manifest]) -> Iterator[Manifest]:
    """Yield the volumes to create for `name`. An existing volume is not applied, which would reset its spec."""
    entries = spec(bundle.document).get("volumes", [])
    given = {manifest.name for manifest in manifests if manifest.kind.lower() == VOLUME.name}
    for index, entry in [(index, entry) for index, entry in enumerate(entries) if isinstance(entry, dict)]:
        own, used = Target(VOLUME, f"{bundle.name}.{ROLES[0]}.{entry['name']}"), Target(VOLUME, entry["use"])
        is_external = used.name in bundle.external_volumes
        if not is_external and volumes.copies_in(find(session, own), "current", "unclaimed"):
            warn(f"{own} already has data, so it is used instead of {used}")
            entries[index] = entry["name"]
        elif used.name not in given and find(session, used) is None:
            if is_external:
                adopt = session.command("volume adopt", used, "--node", "NODE", "--engine-volume", used.name)
                raise UsageError(f"the external {used} does not exist", hint=f"apply or import it, or run {adopt}")
            metadata = {"name": used.name, "labels": {COMPOSE_LABEL: bundle.name}}
            yield Manifest(
                {"apiVersion": API_VERSION, "kind": "volume", "metadata": metadata, "spec": {}}, bundle.origin
            )


def _mounts(bundle_spec: Document) -> dict[tuple[str, str], str]:
    """Return the source of each mount, by job name and path in the container."""
    return {
        (job["jobName"], target): source
        for job in bundle_spec.get("jobs", ())
        for target, source in ((job.get("container") or {}).get("volumes") or {}).items()
    }


def _default_pool(session: Session, manifests: Sequence[Manifest]) -> str | None:
    """Return None if there are no pools, which the server explains."""
    pools = {name(pool) for pool in fetch_all(session, POOL).items}
    pools |= {manifest.name for manifest in manifests if manifest.kind.lower() == POOL.name}
    if DEFAULT_POOL in pools:
        return DEFAULT_POOL
    if len(pools) > 1:
        hint = f"pass --pool with one of {', '.join(sorted(pools))}"
        raise UsageError(f'there are several pools, and none is named "{DEFAULT_POOL}"', hint=hint)
    return next(iter(pools), None)


def refuse_data_loss(items: Sequence[Item], *, alternative: str) -> None:
    """Raise UsageError if a dry run's items delete volumes. `alternative` says how to keep the data."""
    losses = [
        f"{item_name(item)}: this would delete the data in {', '.join(map(volume_name, item['deletesVolumes']))}"
        for item in items
        if item.get("deletesVolumes")
    ]
    if losses:
        raise UsageError("; ".join(losses), hint=f"pass --delete-volumes to delete the data, or {alternative}")


def endpoint_lines(session: Session, bundle: str) -> Iterator[str]:
    """Yield the address of each port that the bundle's running jobs publish."""
    for job in sorted(fetch_jobs(session, bundle), key=name):
        for endpoint in published_endpoints(job) if spec(job).get("role") == ROLES[0] else ():
            yield f"{bundle}/{spec(job)['jobName']} is published on {endpoint}"
