"""The files of a job as its node gets them: with their texts, and with the values of secrets."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from rmctl.controllers.providers.agent_commands import File
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.job_files import JobFile
from rmctl.resources.records.effect import Deferred
from rmctl.resources.substitution import EACH_ADDRESS, EACH_PORT, RUN_TIME, with_values

MISSING = "files.{path}: its text is not in the store; change the file and apply it again"
MISSING_SECONDS = 5.0

Texts = Callable[[str], str | None]
"""The text with this digest."""
SecretValue = Callable[[str, Mapping[str, str]], str | Deferred]
"""The value behind a field that names a secret and its key."""


def files_of(request: Document, texts: Texts, secret: SecretValue) -> tuple[File, ...] | Deferred:
    """The files in the request of an effect, in which the server replaces the references that it knows."""
    values = known_values(request)
    found = []
    for path, document in request.get("spec", request).get("files", {}).items():
        file = JobFile.model_validate(document)
        value: str | Deferred | None
        if file.secret is not None and file.key is not None:
            value = secret(f"files.{path}", {"secret": file.secret, "key": file.key})
        else:
            value = texts(file.digest or "")
        if value is None:
            return Deferred(MISSING.format(path=path), MISSING_SECONDS)
        if isinstance(value, Deferred):
            return value
        if file.each is not None:
            value = "".join(with_values(value, job) for job in _listed(request, file.each, ready=file.ready))
        text = with_values(value, values) if file.fill else value
        found.append(File(path, text, fill=file.fill, secret=file.secret is not None))
    return tuple(found)


def _listed(request: Document, entry: str, *, ready: bool) -> list[Mapping[str, str]]:
    """The values of `${each.address}` and `${each.port}` for each job of a list."""
    if not ready:
        return list(request.get("each", {}).get(entry, ()))
    places = request.get("readyLists", {}).get(entry, ())
    return [{EACH_ADDRESS: place["address"], EACH_PORT: str(place["port"])} for place in places]


def known_values(request: Document) -> Mapping[str, str]:
    """The references in filled texts that the server replaces. The node replaces all others."""
    run = {RUN_TIME: request["runTime"]} if "runTime" in request else {}
    return {**request.get("values", {}), **run}
