"""Rewrites bundles for a server that predates persistent volumes and port ranges."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from rmctl.cli.client.fetching import ensure_server_version
from rmctl.cli.client.kinds import BUNDLE, VOLUME
from rmctl.cli.client.session import Session
from rmctl.cli.errors import UsageError
from rmctl.cli.manifests.manifest import Manifest
from rmctl.cli.output.terminal import warn
from rmctl.resources.canonical_json import Document
from rmctl.resources.ports import is_range, port_numbers

PERSISTENT = "persistentVolumes"


def fall_back_if_needed(session: Session, manifests: Sequence[Manifest]) -> None:
    """Change the documents in place. A newer server gets them unchanged. Raises UsageError."""
    bundles = [manifest for manifest in manifests if _sets_persistence(manifest)]
    if bundles:
        ensure_server_version(session)
    if not session.client.server.predates(VOLUME.since):
        return
    server = f"the server has version {session.client.server.version}"
    for bundle in bundles:
        if bundle.is_compose:
            _fall_back_compose(bundle, server)
        else:
            _fall_back_manifest(bundle, server)


def _sets_persistence(manifest: Manifest) -> bool:
    spec = manifest.document.get("spec")
    return manifest.kind.lower() == BUNDLE.name and isinstance(spec, dict) and PERSISTENT in spec


def _fall_back_compose(bundle: Manifest, server: str) -> None:
    """Produce the bundle that the server's own client would, so that applying it restarts nothing."""
    spec = bundle.document["spec"]
    if bundle.external_volumes:
        problem = f"the external volume/{min(bundle.external_volumes)} needs version {VOLUME.since}, but {server}"
        raise UsageError(problem, hint="upgrade the server")
    del spec[PERSISTENT]
    if _may_have_volumes(spec):
        warn(
            f"{server}, so the volumes of bundle/{bundle.name} are not persistent: "
            "deleting the bundle deletes their data; upgrade the server, and apply the file again"
        )
    for index, entry in enumerate(spec.get("volumes", ())):
        if isinstance(entry, dict):
            warn(f'{server}, so "{entry["name"]}" belongs to bundle/{bundle.name}, and is not volume/{entry["use"]}')
            spec["volumes"][index] = entry["name"]
    for job in spec["jobs"]:
        if mappings := job.get("requirements", {}).get("requiredHostPorts"):
            job["requirements"]["requiredHostPorts"] = [port for mapping in mappings for port in _split(mapping)]


def _fall_back_manifest(bundle: Manifest, server: str) -> None:
    """`init` and `convert` always write the field. If it would protect a volume, let the server reject it."""
    spec = bundle.document["spec"]
    if _may_have_volumes(spec):
        return
    if spec.pop(PERSISTENT) and any("image" in job for job in spec["jobs"]):
        warn(f"{server}, so bundle/{bundle.name} is sent without {PERSISTENT}: an image's VOLUME is not kept")


def _may_have_volumes(spec: Document) -> bool:
    """The spec has not been validated. A malformed one is left for the server to explain."""
    jobs = spec.get("jobs")
    if spec.get("volumes") or not isinstance(jobs, list):
        return True
    for job in jobs:
        if not isinstance(job, dict) or job.get("template"):
            return True
        container = job.get("container") or {}
        if not isinstance(container, dict) or container.get("volumes"):
            return True
    return False


def _split(mapping: str) -> Iterator[str]:
    """Split a range: `127.0.0.1:10-11:20-21/udp` gives `127.0.0.1:10:20/udp` and `127.0.0.1:11:21/udp`."""
    if not is_range(mapping):
        yield mapping
        return
    sides, _, protocol = mapping.partition("/")
    *address, published, target = sides.split(":")
    for numbers in zip(port_numbers(published), port_numbers(target), strict=True):
        yield f"{':'.join((*address, *map(str, numbers)))}/{protocol}"
