"""Resolves a job's files for delivery to its node, filling in file contents and secret values."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from rmctl.controllers.providers.agent_commands import File
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.job_fields.files import JobFile
from rmctl.resources.records.effect import Deferred
from rmctl.resources.substitution import EACH_ADDRESS, EACH_PORT, RUN_TIME, with_values

MISSING = "files.{path}: the file's content is missing from the store; change the file and apply it again"
MISSING_SECONDS = 5.0

Texts = Callable[[str], str | None]
"""Returns the file content for a digest."""
SecretValue = Callable[[str, Mapping[str, str]], str | Deferred]
"""Returns the secret value for a field that references a secret and key."""


def files_of(request: Document, texts: Texts, secret: SecretValue) -> tuple[File, ...] | Deferred:
    """Return the files in an effect's request, with server-side references substituted."""
    values = known_values(request)
    files = []
    for path, document in request.get("spec", request).get("files", {}).items():
        file = JobFile.model_validate(document)
        if file.blob is not None:
            files.append(File(path, "", blob=file.blob))
            continue
        value: str | Deferred | None
        if file.secret is not None and file.key is not None:
            is_sent = file.reload or "spec" in request  # a running instance keeps the other secrets
            value = secret(f"files.{path}", document) if is_sent else ""
        else:
            value = texts(file.digest or "")
        if value is None:
            return Deferred(MISSING.format(path=path), MISSING_SECONDS)
        if isinstance(value, Deferred):
            return value
        if file.each is not None:
            value = "".join(with_values(value, job) for job in _listed(request, file.each, ready=file.ready))
        text = with_values(value, values) if file.fill else value
        files.append(
            File(path, text, fill=file.fill, secret=file.secret is not None, mask=file.mask, read_only=file.read_only)
        )
    return tuple(files)


def _listed(request: Document, entry: str, *, ready: bool) -> list[Mapping[str, str]]:
    """Return the values of `${each.address}` and `${each.port}` for each job of a bundle entry.

    If `ready` is set, only the entry's ready jobs are included.
    """
    if not ready:
        return list(request.get("each", {}).get(entry, ()))
    endpoints = request.get("readyLists", {}).get(entry, ())
    return [{EACH_ADDRESS: endpoint["address"], EACH_PORT: str(endpoint["port"])} for endpoint in endpoints]


def known_values(request: Document) -> Mapping[str, str]:
    """Return the values of the `${…}` references that the server expands. The node expands all other references."""
    run = {RUN_TIME: request["runTime"]} if "runTime" in request else {}
    return {**request.get("values", {}), **request.get("replica", {}), **run}
