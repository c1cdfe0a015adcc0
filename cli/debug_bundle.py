"""`rmctl doctor --bundle`: writes an archive of diagnostic data, with secrets redacted."""

from __future__ import annotations

import io
import json
import os
import re
import tarfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from rmctl.cli.client import paths
from rmctl.cli.client.fetching import fetch_all, served_kinds
from rmctl.cli.client.kinds import KINDS, KindName
from rmctl.cli.client.schemas import PREFIX, Schema, SchemaSet, load_schemas
from rmctl.cli.client.session import Session
from rmctl.cli.diagnosis import DoctorFinding
from rmctl.cli.errors import BadEnvironment, CliError, UsageError
from rmctl.resources.kinds.custom import RESERVED
from rmctl.resources.secret_forms import mask
from rmctl.resources.version import VERSION

REDACTED_MAP_FIELDS = frozenset({"env", "parameters", "backupParameterOverrides", "annotations", "files"})
REDACTED_ARGUMENT_FIELDS = frozenset({"command", "exec"})
MAX_EVENTS = 1000
REDACTED = "***"
SECRET_FIELD_PATTERN = re.compile("token|passw|secret|credential|api_?key|private_?key", re.IGNORECASE)


def write(
    session: Session, file: Path, facts: Mapping[str, Any] | None, sections: Mapping[str, Sequence[DoctorFinding]]
) -> None:
    """Write the archive. If fetching a part fails, its file contains the error instead. Raises BadEnvironment."""
    if file.exists():
        raise UsageError(f"{file} already exists")
    findings = {name: [finding._asdict() for finding in section] for name, section in sections.items()}
    parts: dict[str, Any] = {"doctor.json": {"rmctl": VERSION, "facts": facts, **findings}}
    secrets: set[str] = set()
    if facts is not None:
        parts |= dict(_fetch_parts(session, secrets))
    mask_secrets = mask(secrets)
    try:
        handle = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        with os.fdopen(handle, "wb") as raw, tarfile.open(fileobj=raw, mode="w:gz") as archive:
            for name, content in parts.items():
                _add(archive, name, mask_secrets(_text(content)))
    except OSError as error:
        raise BadEnvironment(f"{file}: {(error.strerror or str(error)).lower()}") from None


def _fetch_parts(session: Session, secrets: set[str]) -> Iterator[tuple[str, Any]]:
    """Yield each file's name and content. Secrets found in resources are added to `secrets`."""
    client = session.client
    fetchers: dict[str, Callable[[], Any]] = {
        "server.json": lambda: client.get(paths.SERVER),
        "resources.json": lambda: [
            resource for kind in served_kinds(session) for resource in _fetch_resources(session, kind, secrets)
        ],
        "effects.json": lambda: client.get(paths.EFFECTS),
        "queue.json": lambda: client.get(paths.QUEUE),
        "events.json": lambda: client.get(paths.EVENTS, {"limit": str(MAX_EVENTS)}),
        "audit.json": lambda: client.get(paths.AUDIT),
        "metrics.txt": lambda: client.text(paths.METRICS),
    }
    for name, fetcher in fetchers.items():
        try:
            content = fetcher()
        except CliError as error:
            content = {"error": error.message}
        yield name, content if isinstance(content, str) else redacted(content)


def _fetch_resources(session: Session, kind: KindName, secrets: set[str]) -> list[Any]:
    """Fetch a kind's resources. For custom kinds, redact fields that are secret according to their schema or name."""
    items = fetch_all(session, kind).items
    if kind in KINDS or not items:
        return items
    try:
        schemas = load_schemas(session, kind.name)[1]
    except CliError:  # the kind's definition is missing or fails to load
        schemas = None
    redactor = Redactor(kind.name, schemas)
    redacted_items = [redactor.redact(item) for item in items]
    secrets |= redactor.secrets
    return redacted_items


def redacted(value: Any) -> Any:
    """Redact command arguments, and the values of environment variables, parameters, annotations and files."""
    if isinstance(value, list):
        return [redacted(item) for item in value]
    if not isinstance(value, dict):
        return value
    return {key: _redacted(key, inner) for key, inner in value.items()}


def _redacted(key: str, value: Any) -> Any:
    if key in REDACTED_MAP_FIELDS and isinstance(value, dict):
        return dict.fromkeys(value, REDACTED)
    if key in REDACTED_ARGUMENT_FIELDS and isinstance(value, list):
        return [*value[:1], *([REDACTED] * len(value[1:]))]
    return redacted(value)


def _text(content: Any) -> str:
    return content if isinstance(content, str) else json.dumps(content, indent=2, ensure_ascii=False)


def _add(archive: tarfile.TarFile, name: str, text: str) -> None:
    data = text.encode("utf-8", "backslashreplace")
    entry = tarfile.TarInfo(f"rmctl-debug/{name}")
    entry.size = len(data)
    entry.mode = 0o600
    archive.addfile(entry, io.BytesIO(data))


class Redactor:
    """Redacts secrets in the resources of a custom kind. Without schemas, it redacts the value of every field."""

    def __init__(self, kind: str, models: SchemaSet | None) -> None:
        self._kind = kind
        self._models = models
        self.secrets: set[str] = set()
        """The redacted strings, which may also appear elsewhere in the bundle."""

    def redact(self, document: dict[str, Any]) -> dict[str, Any]:
        """Return the resource with the secrets in its spec and status replaced by asterisks."""
        parts = {part: self._part(part, document[part]) for part in ("spec", "status") if part in document}
        return document | parts

    def _part(self, part: str, value: Any) -> Any:
        reserved = {key: inner for key, inner in value.items() if part == "status" and key in RESERVED}
        custom = {key: inner for key, inner in value.items() if key not in reserved}
        if self._models is None:
            return _blanked(custom) | reserved
        return self._redact_value(self._models.schemas.get(f"{PREFIX}{self._kind}.{part}", {}), custom) | reserved

    def _redact_value(self, schema: Schema, value: Any) -> Any:
        assert self._models is not None
        schema = self._models.resolved(schema)
        if schema.get("format") == "password" or schema.get("writeOnly") is True:
            return self._redact_secret(value)
        options = [variant for word in ("anyOf", "oneOf") for variant in schema.get(word, ())]
        match value:
            case dict() if not options:
                fields = {_normalize_name(name): field for name, field in schema.get("properties", {}).items()}
                fallback = schema.get("additionalProperties", schema.get("type") != "object")
                return {
                    key: self._redact_field(key, fields.get(_normalize_name(key), fallback), inner)
                    for key, inner in value.items()
                }
            case list() if not options:
                items = schema.get("items", schema.get("type") != "array")
                return [self._redact_field("", items, inner) for inner in value]
        for option in options:
            value = self._redact_value(option, value)
        return value

    def _redact_field(self, key: str, schema: Schema | bool, value: Any) -> Any:
        """Redact one field. `schema` is False if the model does not describe it, in which case it is always hidden."""
        if SECRET_FIELD_PATTERN.search(key):
            return self._redact_secret(value)
        if schema is False:
            return _blanked(value)
        return self._redact_value({} if schema is True else schema, value)

    def _redact_secret(self, value: Any) -> Any:
        self.secrets |= set(_strings(value))
        return _blanked(value)


def _blanked(value: Any) -> Any:
    match value:
        case dict():
            return {key: _blanked(inner) for key, inner in value.items()}
        case list():
            return [_blanked(inner) for inner in value]
        case None | bool():
            return value
        case _:
            return REDACTED


def _strings(value: Any) -> Iterator[str]:
    match value:
        case dict():
            yield from (text for inner in value.values() for text in _strings(inner))
        case list():
            yield from (text for inner in value for text in _strings(inner))
        case str():
            yield value


def _normalize_name(name: str) -> str:
    """Normalize a field name so that its `snake_case` and `camelCase` forms are equal."""
    return name.replace("_", "").lower()
