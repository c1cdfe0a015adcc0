"""A resource that was loaded from a manifest or converted from a compose file."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from rmctl.cli.compose.image_build import ImageBuild, SkippedBuild
from rmctl.cli.errors import ManifestProblem, RejectedField
from rmctl.cli.manifests.file_inlining import LocalBlob
from rmctl.resources.canonical_json import Document

API_VERSION = "rmctl/v1"


class DocumentOrigin(Protocol):
    """Maps a document's field paths to locations in its file."""

    def where(self, path: str) -> str:
        """Return the location of a field, or of its nearest ancestor that exists."""
        ...

    def problem(self, cause: RejectedField) -> ManifestProblem:
        """Describe a rejected field in the file's terms."""
        ...


@dataclass(frozen=True)
class Secret:
    """The secret keys to set together with a document."""

    name: str
    values: Mapping[str, str] = field(repr=False)


@dataclass(frozen=True)
class Manifest:
    """A document, with the archives and secret values that it refers to."""

    document: Document
    origin: DocumentOrigin
    blobs: Sequence[LocalBlob] = ()
    secret: Secret | None = None
    is_compose: bool = False
    external_volumes: frozenset[str] = frozenset()
    """The volumes that a compose file uses, but does not create."""
    builds: Sequence[ImageBuild] = ()
    skipped_builds: Sequence[SkippedBuild] = ()
    named_after: Path | None = None
    """The directory of a compose project that has no name of its own."""
    renamed_from: Path | None = None
    """The directory of a compose project that takes its name from its file or its variables."""

    @property
    def kind(self) -> str:
        kind = self.document.get("kind")
        return kind if isinstance(kind, str) else ""

    @property
    def metadata(self) -> Document:
        metadata = self.document.get("metadata")
        return metadata if isinstance(metadata, dict) else {}

    @property
    def name(self) -> str:
        name = self.metadata.get("name")
        return name if isinstance(name, str) else ""

    @property
    def key(self) -> str:
        """What identifies the resource. A document of a custom kind may have a key instead of a name."""
        return str(self.metadata.get("key") or self.name)

    @property
    def project(self) -> str:
        """The document's project, or an empty string if it sets none."""
        project = self.metadata.get("project") or self.metadata.get("namespace") or ""
        return project if isinstance(project, str) else ""

    def where(self, path: str) -> str:
        return self.origin.where(path)
