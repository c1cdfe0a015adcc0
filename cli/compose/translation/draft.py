"""The bundle and its jobs while they are being built, with the compose key behind each field."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

from rmctl.cli.compose.deployment import DeployedImages, Deployment
from rmctl.cli.compose.findings import Cause, ComposeFinding, warning
from rmctl.cli.compose.image_build import BuildMode, ImageBuild, SkippedBuild
from rmctl.cli.compose.local_files import LocalFiles
from rmctl.cli.compose.nodes import value_of
from rmctl.cli.compose.project import Project
from rmctl.cli.compose.result import NamedVolume
from rmctl.cli.compose.translation import names
from rmctl.cli.compose.translation.passwords import is_password_name
from rmctl.cli.compose.translation.setting import Setting, SettingRejected
from rmctl.resources.canonical_json import Document
from rmctl.resources.names import with_hash

MAX_SECRET_BYTES = 64 * 1024


@dataclass
class JobDraft:
    """Fields are dotted paths within the job entry, such as `container.user`."""

    name: str
    service: Setting
    entry: Document = field(default_factory=dict)
    origins: dict[str, Setting] = field(default_factory=dict)
    mounts: dict[str, Setting] = field(default_factory=dict)
    """The setting that mounts something at each path in the container."""
    directories: dict[str, Path] = field(default_factory=dict)
    """The local directories to upload, by their path in the container."""

    def set(self, path: str, value: Any, origin: Setting) -> None:
        """Set a field, unless the value is empty, zero or false."""
        if value:
            self._ensure(path, value, origin)

    def put(self, path: str, key: str, value: Any, origin: Setting) -> None:
        """Add an entry to a mapping."""
        self._ensure(path, {}, Setting(origin.node, origin.path[:3]))[key] = value
        self.origins[f"{path}.{key}"] = origin

    def add(self, path: str, value: Any, origin: Setting) -> None:
        """Add an item to a list, unless the list already has it."""
        items = self._ensure(path, [], origin)
        if value not in items:
            self.origins[f"{path}[{len(items)}]"] = origin
            items.append(value)

    def _ensure(self, path: str, default: Any, origin: Setting) -> Any:
        *parents, last = path.split(".")
        parent = self.entry
        for key in parents:
            parent = parent.setdefault(key, {})
        self.origins.setdefault(path, origin)
        return parent.setdefault(last, default)


@dataclass
class BundleDraft:
    project: Project
    files: LocalFiles
    secret_name: str
    deployment: Deployment
    build_mode: BuildMode = BuildMode.KEEP
    registry: str = ""
    builds: list[ImageBuild] = field(default_factory=list)
    """Each follows its bases."""
    skipped_builds: list[SkippedBuild] = field(default_factory=list)
    built_from: dict[str, list[str]] = field(default_factory=dict)
    """As in `DeployedImages`."""
    jobs: dict[str, JobDraft] = field(default_factory=dict)
    """By service name."""
    volumes: dict[str, tuple[str, Setting]] = field(default_factory=dict)
    """The compose volume or local path that each bundle volume stands for, and its first mount."""
    named_volumes: dict[str, NamedVolume] = field(default_factory=dict)
    passwords: set[str] = field(default_factory=set)
    """The values to keep out of the bundle wherever they occur."""
    private_files: set[Path] = field(default_factory=set)
    """The resolved paths of the env files and secret files."""
    secret_values: dict[str, str] = field(default_factory=dict)
    text_bytes: int = 0
    """The total size of the files that are stored in the bundle as text."""
    outside_files: set[str] = field(default_factory=set)
    """The mounted files above the project directory, each of which has drawn a warning."""
    findings: list[ComposeFinding] = field(default_factory=list)

    @property
    def document(self) -> Setting:
        return Setting(self.project.document)

    @property
    def is_spread(self) -> bool:
        return is_spread(self.document)

    @cached_property
    def deployed(self) -> DeployedImages:
        return self.deployment.read_images(names.label(self.project.name))

    def has_custom_name(self, declaration: Setting) -> bool:
        """Whether a top-level network or volume sets `name`. An external one always has a name, and does not count."""
        is_default = declaration["name"].text == f"{self.project.name}_{declaration.key}"
        return not is_default and not declaration["external"].flag

    def warn(self, setting: Setting, message: str, cause: Cause | None = None) -> None:
        self.findings.append(warning(setting.node.location, setting.path, message, cause))

    def warn_ignored(self, setting: Setting, value: str, reason: str) -> None:
        self.warn(setting, f"{value} is ignored: {reason}", Cause(f"{{}} are ignored: {reason}", value))

    def warn_of_changed_number(self, variable: Setting) -> None:
        """YAML reads an unquoted `3.10` as 3.1, and `022` as 18."""
        written, value = variable.scalar.written_number, variable.scalar.value
        if not written or written == value:
            return
        if is_password_name(variable.key):
            self.warn(variable, "YAML changes this number; to pass it as written, quote it")
        else:
            self.warn(variable, f'YAML reads {written} as {value}; to pass it as written, quote it: "{written}"')

    @contextmanager
    def reporting(self) -> Iterator[None]:
        """Record a rejection and continue after the block, so that one run reports every error."""
        try:
            yield
        except SettingRejected as rejected:
            self.findings.append(rejected.finding)

    def store_secret(self, name: str, value: str, origin: Setting) -> Document:
        """Add a value to the project's secret, and return a reference to it."""
        if "\0" in value:
            raise SettingRejected(origin, "a secret must not contain a null character")
        try:
            size = len(value.encode())
        except UnicodeEncodeError:
            raise SettingRejected(origin, "a secret must be UTF-8 text") from None
        if size > MAX_SECRET_BYTES:
            raise SettingRejected(origin, f"is {size} bytes, but the limit for a secret is {MAX_SECRET_BYTES}")
        key = names.secret_key(name)
        if self.secret_values.get(key, value) != value:  # such as a secret and a config with the same name
            key = with_hash(key, repr(origin.path))
        self.secret_values[key] = value
        return {"secret": self.secret_name, "key": key}


def is_spread(document: Setting) -> bool:
    return value_of(document["x-rmctl"]["network"].node) == "spread"
