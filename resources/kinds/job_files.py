"""The files of a job: as a manifest gives them, and as the job has them, with a digest in place of each text."""

from __future__ import annotations

import posixpath
from collections.abc import Collection, Iterator, Mapping
from typing import Annotated, Literal

from pydantic import AfterValidator, BeforeValidator, Field, model_validator

from rmctl.resources.canonical_json import digest_of
from rmctl.resources.errors import InvalidField
from rmctl.resources.model import Bool, Count, Frozen, Text, spelled
from rmctl.resources.records.images import JOB_FOLDER
from rmctl.resources.substitution import EACH_ADDRESS, EACH_PORT, with_values

KIB = 1024
MAX_BUNDLE_BYTES = 64 * KIB
MAX_TEMPLATE_BYTES = 256 * KIB
MOST_FILES = 64
MAX_NAME_BYTES = 255
MAX_PATH_BYTES = 1024
EXPECTED = "expected text, or an object with text, with from, or with secret and key"
ReloadSignal = Literal["HUP", "USR1", "USR2"]


class FileSource(Frozen):
    """The content of a file: literal text, a local file, or the value of a secret."""

    from_: Annotated[Text | None, Field(alias="from")] = None
    """A text file in the manifest's directory or below it. `rmctl apply`, `diff` and `plan` read it and send its
    content as `text`; the server does not accept this field."""
    text: Text | None = None
    """The content of the file. Written verbatim unless `fill` or `each` is set."""
    fill: Bool = False
    """Substitute `${...}` references in `text`, as in `env`."""
    each: Annotated[Text, Field(min_length=1)] | None = None
    """The name of a job entry. `text` is repeated for each of its jobs, with `${each.address}` and `${each.port}`
    substituted. Implies `fill`."""
    ready: Bool = False
    """With `each`, list only the jobs that are ready, and remove a job from the file before it is stopped. While none
    is ready, the file lists every job that has a node. Requires `reloadSignal`."""
    secret: Text | None = None
    """The secret whose value is the content of the file. Requires `key`."""
    key: Text | None = None
    """The key within `secret`."""

    @model_validator(mode="after")
    def _one_source(self) -> FileSource:
        if self.from_ is not None:
            raise InvalidField("from", "only `rmctl apply`, `diff` and `plan` read files; send text instead")
        if (self.secret is None) != (self.key is None):
            raise ValueError("secret and key belong together")
        if (self.text is None) == (self.secret is None):
            raise ValueError(EXPECTED)
        if self.each is not None and self.text is None:
            raise InvalidField("each", "goes with text, which is repeated for every job")
        if self.ready and self.each is None:
            raise InvalidField("ready", "true requires each, which names the entry whose ready jobs are listed")
        if self.fill and self.text is None:
            raise InvalidField("fill", "goes with text; the value of a secret is written as it is")
        if self.text is not None and "\0" in self.text:
            raise ValueError("is not text: it contains a null character")
        return self

    def texts_with_references(self, path: str) -> Iterator[tuple[str, str]]:
        """Field and text wherever `${…}` is replaced."""
        if self.text is not None and (self.fill or self.each is not None):
            yield from filled_texts(path, self.text, self.each)

    @property
    def size(self) -> int:
        """In bytes; 0 for a secret."""
        return len((self.text or "").encode())


class JobFile(Frozen):
    """A file of a job. Its text is stored once under its digest; a secret is read when the file is written."""

    digest: Text | None = None
    """The SHA-256 digest of the text, in hex. Unset for a secret."""
    bytes: Count = 0
    """The size of the text."""
    fill: Bool = False
    """Whether `${...}` references in the text are substituted."""
    each: Text | None = None
    """The job entry for whose jobs the text is repeated."""
    ready: Bool = False
    """Whether the text is repeated only for ready jobs."""
    secret: Text | None = None
    """The secret whose value is the content of the file."""
    key: Text | None = None
    """The key within `secret`."""
    template: Text | None = None
    """The template that supplies the file. Unset if the job entry does."""

    @property
    def content(self) -> tuple[object, ...]:
        """Equal for two files with the same content. Run fingerprints contain it, so a default adds nothing."""
        return (self.digest, self.fill, self.each, self.secret, self.key, *(["ready"] if self.ready else []))


def filled_texts(path: str, text: str, each: str | None) -> Iterator[tuple[str, str]]:
    """Field and text for a file in which references are replaced. `each` stands for a reference to all of its jobs."""
    if each is None:
        yield f"files.{path}", text
    else:
        yield f"files.{path}", with_values(text, {EACH_ADDRESS: "", EACH_PORT: ""})
        yield each_field(path), f"${{job.{each}.all}}"


def each_field(path: str) -> str:
    return f"files.{path}.each"


def _source(value: object) -> object:
    """A text stands for an object with this text."""
    if isinstance(value, str):
        return {"text": value}
    if isinstance(value, dict | FileSource):
        return value
    remedy = "; put it in quotes" if isinstance(value, int | float) else ""
    raise ValueError(f"{EXPECTED}; got {spelled(value)}{remedy}")


def path_problem(path: str) -> str | None:
    """Why this is not the path of a file, relative to the folder of the job or absolute in a container."""
    steps = path.removeprefix("/").split("/")
    if not path or path.startswith("~") or ".." in steps or not path.isprintable():
        return 'must lead to a file inside the job directory, without ".." and control characters'
    if path != posixpath.normpath(path) or path.startswith("//") or path in (".", "/"):
        return f"write {posixpath.normpath(path).replace('//', '/')}" if path not in (".", "/") else "is a folder"
    if path.startswith("/") and ":" in path:
        return "must not contain a colon"
    if f"{path}/".startswith(f"{JOB_FOLDER}/"):
        return f"is in the job directory: write {path.removeprefix(JOB_FOLDER).removeprefix('/') or 'a relative path'}"
    if len(path.encode()) > MAX_PATH_BYTES or max(len(step.encode()) for step in steps) > MAX_NAME_BYTES:
        return f"is too long: at most {MAX_PATH_BYTES} bytes, and {MAX_NAME_BYTES} for each name in it"
    return None


def _paths(value: dict[str, FileSource]) -> dict[str, FileSource]:
    for path in value:
        problem = path_problem(path)
        if problem is not None:
            raise ValueError(f'"{path}" {problem}')
    problem = nesting_problem(value)
    if problem is not None:
        raise ValueError(problem)
    return value


def nesting_problem(paths: Collection[str]) -> str | None:
    """Why these files cannot stand side by side: one of them would be a folder too, or there are too many."""
    if len(paths) > MOST_FILES:
        return f"at most {MOST_FILES}, got {len(paths)}"
    for path in sorted(paths):
        folder = next((above for above in _folders(path) if above in paths), None)
        if folder is not None:
            return f'"{folder}" cannot be a file: "{path}" is inside of it'
    return None


def _folders(path: str) -> Iterator[str]:
    while path := posixpath.dirname(path).rstrip("/"):
        yield path


Files = Annotated[
    dict[Text, Annotated[FileSource, BeforeValidator(_source, json_schema_input_type=Text | FileSource)]],
    AfterValidator(_paths),
    Field(default_factory=dict),
]


def total_size(files: Mapping[str, FileSource]) -> int:
    """The bytes of all texts."""
    return sum(source.size for source in files.values())


def size_problem(size: int, limit: int) -> str | None:
    """Why files of this size are refused, in a bundle or in a template."""
    if size <= limit:
        return None
    bundle, template = MAX_BUNDLE_BYTES // KIB, MAX_TEMPLATE_BYTES // KIB
    return f"{-(-size // KIB)} KiB, at most {bundle} KiB in a bundle ({template} KiB in a template)"


def stored(source: FileSource, template: str | None = None) -> JobFile:
    """The file as a job has it."""
    if source.text is None:
        return JobFile(secret=source.secret, key=source.key, template=template)
    fill = source.fill or source.each is not None
    digest = digest_of(source.text)
    return JobFile(digest=digest, bytes=source.size, fill=fill, each=source.each, ready=source.ready, template=template)
