"""Loads the documents passed with `-f`, tracking the line and column of each field."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rmctl.cli import messages
from rmctl.cli.errors import BadManifest, ManifestProblem, RejectedField, UsageError
from rmctl.cli.manifests.compose_detection import is_compose, read_project
from rmctl.cli.manifests.compose_options import NO_OPTIONS, ComposeOptions
from rmctl.cli.manifests.file_inlining import BadFile, inline_files, list_local_paths
from rmctl.cli.manifests.files import STDIN, ManifestSource, checkout_sources, sources
from rmctl.cli.manifests.manifest import API_VERSION, Manifest
from rmctl.cli.manifests.parameter_literals import find_changed_literals, keep_variables_as_written
from rmctl.cli.output.terminal import print_info, safe, warn
from rmctl.resources.canonical_json import Document
from rmctl.resources.documents.json import read_json
from rmctl.resources.documents.text import Lines, Malformed, Parsed, join_path
from rmctl.resources.documents.variables import UnknownVariable, Variables, substitute
from rmctl.resources.names import display_ref

MAX_SPEC_BYTES = 1024 * 1024
FLAT_ONLY = ("bundleId", "state", "replicaCount")
MANIFEST_KEYS = frozenset({"apiVersion", "kind", "bundleId"})
MANIFEST_MARK = re.compile(r"""apiVersion["']?\s*:\s*["']?rmctl/|\bbundleId["']?\s*:""")
"""Recognizes a manifest even if it cannot be parsed."""


@dataclass(frozen=True)
class FileOrigin:
    """A document in a manifest file. `base` and `flat` map its field paths to paths in the file."""

    source: str
    lines: Lines
    parsed: Parsed
    base: str = ""
    flat: bool = False

    def where(self, path: str) -> str:
        """Return the `FILE:LINE:COLUMN` of a field, or of its nearest ancestor that exists."""
        line, column = self.lines.at(self.parsed.position.find(self._in_file(path)).offset)
        return f"{safe(self.source)}:{line}:{column}"

    def problem(self, cause: RejectedField) -> ManifestProblem:
        return ManifestProblem(self.where(cause.field), str(cause))

    def _in_file(self, path: str) -> str:
        if self.flat:
            path = "bundleId" if path.startswith("metadata") else path.removeprefix("spec").removeprefix(".")
        return f"{self.base}.{path}" if self.base and path else self.base or path


def load(
    names: Sequence[str],
    *,
    recursive: bool = False,
    compose: ComposeOptions = NO_OPTIONS,
    names_only: bool = False,
    checkout: Path | None = None,
    prunes: bool = False,
    variables: Variables | None = None,
) -> list[Manifest]:
    """Load the documents from files and directories, in order. Files that contain no documents are skipped.

    All compose files are merged into one bundle, which comes last. With `names_only`, that bundle has no spec.
    With `checkout`, a resolved path, the names are directories in it, nothing outside it is read, and compose files are
    refused, because they read the environment.
    If the caller `prunes`, a blank file in a directory is invalid. Without `variables`, `${var.NAME}` has no meaning.
    Raises BadManifest for the first invalid file, or if no file contains a document.
    """
    if not names:
        raise BadManifest([ManifestProblem("", messages.NO_INPUT)])
    manifests: list[Manifest] = []
    compose_files: list[ManifestSource] = []
    has_documents = False
    for source, directory in _without_job_files(list(_sources(names, recursive, compose, checkout)), variables):
        is_named = directory is None
        if prunes and not is_named and not source.text.strip():
            raise BadManifest([ManifestProblem(safe(source.name), messages.BLANK_FILE)])
        lines = Lines(source.text)
        documents = None if is_compose(source) else _read_documents(source, lines)
        if documents is None or (len(documents) == 1 and _has_services(documents[0].value)):
            if not is_named:
                problem = messages.COMPOSE_FILE_IN_CHECKOUT if checkout else messages.UNNAMED_COMPOSE_FILE
                raise BadManifest([ManifestProblem(safe(source.name), problem)])
            compose_files.append(source)
            continue
        for parsed in documents:
            has_documents = True
            keep_variables_as_written(parsed)
            for position, warning in () if names_only else find_changed_literals(parsed):
                line, column = lines.at(position.offset)
                warn(f"{source.name}:{line}:{column}: {warning}")
            if directory is not None and not (isinstance(parsed.value, dict) and parsed.value.keys() & MANIFEST_KEYS):
                raise _field_error(source, lines, parsed, "", messages.NOT_A_MANIFEST.format(directory=safe(directory)))
            found = list(_resources(source, lines, parsed, parsed.value, "", variables))
            if not (is_named or names_only):
                _check_repeatable(found)
            manifests += found
    if compose_files and variables is not None and not has_documents:
        raise UsageError("--var does not apply to compose files", hint="set their variables with --env-file")
    if compose_files:
        from rmctl.cli.manifests.compose import compose_manifest, compose_name_manifest

        manifests.append((compose_name_manifest if names_only else compose_manifest)(compose_files, compose))
    elif not has_documents:
        raise BadManifest([ManifestProblem(safe(STDIN if name == "-" else name), messages.EMPTY) for name in names])
    else:
        compose.reject()
    _check_duplicates(manifests)
    return manifests


def _sources(
    names: Sequence[str], recursive: bool, options: ComposeOptions, checkout: Path | None
) -> Iterator[tuple[ManifestSource, str | None]]:
    """Yield each file, and the directory in which it was found. Only a file that was named may be a compose file.

    A compose project's directory stands for its compose file, since its other YAML files belong to the services. In
    any other directory, merging the compose files could combine unrelated projects.
    """
    for name in names:
        if checkout is not None:
            yield from ((source, name) for source in checkout_sources(checkout, name))
            continue
        is_directory = name != "-" and Path(name).is_dir()
        if is_directory and (project := read_project(Path(name))):
            from rmctl.cli.manifests.compose import read_listed_files

            project = read_listed_files(Path(name), options) or project
            print_info(f"{name} is a compose project; reading only {' and '.join(source.name for source in project)}")
            yield from ((source, None) for source in project)
        else:
            files = sources([name], recursive=recursive)
            yield from ((source, name if is_directory else None) for source in files)


def _without_job_files(
    files: Sequence[tuple[ManifestSource, str | None]], variables: Variables | None
) -> Iterator[tuple[ManifestSource, str | None]]:
    """Omit the files in directories that a manifest names in `from`.

    One that is a manifest itself stays, or a prune would take its resources as removed.
    """
    others = [source for source, directory in files if directory is not None and not MANIFEST_MARK.search(source.text)]
    named = {path for source, _ in files for path in _list_job_files(source, variables)} if others else set()
    omitted = {source for source in others if not named.isdisjoint((_real_path(source), *_real_path(source).parents))}
    return ((source, directory) for source, directory in files if source not in omitted)


def _list_job_files(source: ManifestSource, variables: Variables | None) -> Iterator[Path]:
    """Yield the files and directories that a manifest names in `from`, except a directory that it is in."""
    if "from" not in source.text or not MANIFEST_MARK.search(source.text) or is_compose(source):
        return
    directory = Path(source.checkout or "", source.name).parent
    pending = [parsed.value for parsed in _read_documents(source, Lines(source.text))]
    for value in pending:
        if not isinstance(value, dict):
            continue
        if isinstance(value.get("items"), list):
            pending += value["items"]
        for name in list_local_paths(value.get("spec", value)):
            with suppress(UnknownVariable, ValueError):  # reported when the manifest is loaded
                local = name if variables is None else str(substitute(name, variables))
                path = Path(os.path.realpath(directory / local))
                if path not in _real_path(source).parents:
                    yield path


def _real_path(source: ManifestSource) -> Path:
    return Path(os.path.realpath(Path(source.checkout or "", source.name)))


def _check_repeatable(manifests: Sequence[Manifest]) -> None:
    """A directory is applied again and again, which would drain a node each time that it has been uncordoned."""
    for manifest in manifests:
        spec = manifest.document.get("spec")
        if manifest.kind == "drain" and not (isinstance(spec, dict) and spec.get("startAt")):
            raise BadManifest([ManifestProblem(manifest.where("spec"), messages.DRAIN_IN_DIRECTORY)])
        if manifest.kind == "interruption":
            raise BadManifest([ManifestProblem(manifest.where("kind"), messages.INTERRUPTION_IN_DIRECTORY)])


def may_have_manifests(path: Path) -> bool:
    """Return False for a file that is known to be something else, such as a job's configuration."""
    try:
        (source,) = sources([str(path)])
        values = [parsed.value for parsed in _read_documents(source, Lines(source.text))]
    except BadManifest:
        return True
    return any(isinstance(value, dict) and value.keys() & {"kind", "bundleId"} for value in values)


def _has_services(value: Any) -> bool:
    return isinstance(value, dict) and "services" in value and not value.keys() & {"kind", "bundleId"}


def locate_causes(causes: Iterable[RejectedField], manifests: Sequence[Manifest]) -> list[ManifestProblem]:
    """Attach file locations to server errors. A cause with no document index refers to the only document."""
    problems = []
    for cause in causes:
        index = cause.document if cause.document is not None else 0 if len(manifests) == 1 else None
        known = index is not None and 0 <= index < len(manifests)
        problems.append(
            manifests[index].origin.problem(cause) if known and index is not None else ManifestProblem("", str(cause))
        )
    return problems


def _read_documents(source: ManifestSource, lines: Lines) -> list[Parsed]:
    try:
        return _parse(source) if source.text.strip() else []
    except Malformed as error:
        raise _syntax_error(source, lines, error) from None


def _parse(source: ManifestSource) -> list[Parsed]:
    if source.is_json:
        return read_json(source.text)
    from rmctl.resources.documents.yaml import read_yaml

    return read_yaml(source.text)


def _resources(
    source: ManifestSource, lines: Lines, parsed: Parsed, value: Any, base: str, variables: Variables | None
) -> Iterator[Manifest]:
    """Yield the resources in a document, expanding a List and converting a flat bundle to a manifest."""
    if not isinstance(value, dict):
        raise _syntax_error(source, lines, Malformed(messages.TOP_LEVEL, parsed.position.find(base).offset, base))
    if value.get("kind") == "List":
        items = value.get("items")
        if not isinstance(items, list):
            raise _field_error(source, lines, parsed, join_path(base, "items"), messages.ITEMS)
        for index, item in enumerate(items):
            yield from _resources(source, lines, parsed, item, join_path(join_path(base, "items"), index), variables)
        return
    flat = "kind" not in value and "bundleId" in value
    if _has_services(value):
        raise _field_error(source, lines, parsed, join_path(base, "services"), messages.COMPOSE_FILE)
    document = _convert_flat_bundle(source, lines, parsed, value, base) if flat else value
    size = len(json.dumps(document.get("spec"), separators=(",", ":"), ensure_ascii=False).encode())
    if size > MAX_SPEC_BYTES:
        raise _field_error(source, lines, parsed, join_path(base, "spec"), messages.SPEC_TOO_LARGE.format(size=size))
    origin = FileOrigin(source.name, lines, parsed, base, flat)
    try:
        if variables is not None and "spec" in document:  # first, so that the text of a `from` file stays as it is
            document = {**document, "spec": substitute(document["spec"], variables)}
        blobs = inline_files(document, source.name, in_work_tree=True, checkout=source.checkout)
    except (BadFile, UnknownVariable) as error:
        raise BadManifest([ManifestProblem(origin.where(error.field), str(error))]) from None
    yield Manifest(document, origin, blobs or ())


def _convert_flat_bundle(source: ManifestSource, lines: Lines, parsed: Parsed, value: Document, base: str) -> Document:
    """Convert a flat bundle, which has `bundleId` and no `kind`, `metadata` or `spec`."""
    if value.get("state", "live") != "live":
        raise _field_error(source, lines, parsed, join_path(base, "state"), messages.FLAT_STATE)
    if "replicaCount" in value:
        raise _field_error(source, lines, parsed, join_path(base, "replicaCount"), messages.FLAT_REPLICA_COUNT)
    spec = {key: item for key, item in value.items() if key not in FLAT_ONLY and key != "apiVersion"}
    return {
        "apiVersion": value.get("apiVersion", API_VERSION),
        "kind": "bundle",
        "metadata": {"name": value["bundleId"]},
        "spec": spec,
    }


def _check_duplicates(manifests: Sequence[Manifest]) -> None:
    seen: dict[tuple[str, str, str], Manifest] = {}
    for manifest in manifests:
        first = seen.setdefault((manifest.kind.lower(), manifest.project, manifest.name), manifest)
        if manifest.name and first is not manifest:
            resource = display_ref(manifest.kind.lower(), manifest.name)
            text = messages.DUPLICATE_RESOURCE.format(shown=resource, first=first.where("metadata.name"))
            raise BadManifest([ManifestProblem(manifest.where("metadata.name"), text)])


def _field_error(source: ManifestSource, lines: Lines, parsed: Parsed, path: str, message: str) -> BadManifest:
    return _syntax_error(source, lines, Malformed(message, parsed.position.find(path).offset))


def _syntax_error(source: ManifestSource, lines: Lines, error: Malformed) -> BadManifest:
    line, column = lines.at(error.offset)
    return BadManifest([ManifestProblem(f"{safe(source.name)}:{line}:{column}", error.text)])
