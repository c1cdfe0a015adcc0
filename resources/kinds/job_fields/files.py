"""Job files, both as written in a manifest and as stored on a job, where a digest replaces the content."""

from __future__ import annotations

import posixpath
from collections.abc import Iterator, Mapping
from typing import Annotated, Literal

from pydantic import AfterValidator, BeforeValidator, Field, model_validator

from rmctl.resources.bounded_validation import SizeLimit
from rmctl.resources.canonical_json import digest_of
from rmctl.resources.errors import InvalidField
from rmctl.resources.model import Bool, Count, Frozen, Text
from rmctl.resources.quantities import KIB
from rmctl.resources.quoting import describe_type, quoted
from rmctl.resources.records.blobs import BLOB_DIGEST, ROOT
from rmctl.resources.records.images import JOB_DIRECTORY
from rmctl.resources.substitution import EACH_ADDRESS, EACH_PORT, REPLICA, reference_names, with_values

MAX_BUNDLE_BYTES = 64 * KIB
MAX_TEMPLATE_BYTES = 256 * KIB
MAX_FILES = 64
MAX_NAME_BYTES = 255
MAX_PATH_BYTES = 1024
EXPECTED = "expected a string, or an object with one of text, from, blob, or secret and key"
ReloadSignal = Literal["HUP", "USR1", "USR2"]
Revision = Annotated[Text, Field(min_length=1, max_length=128)]


class FileSource(Frozen):
    """The content of a file or directory: literal text, a local path, an uploaded archive, or a secret's value."""

    from_: Annotated[Text | None, Field(alias="from")] = None
    """A file or directory within the manifest's directory or Git work tree. `rmctl apply`, `diff` and `plan` replace
    it with `text` for a small text file, and otherwise with `blob`; the server does not accept this field."""
    upload: Bool | None = None
    """With `from`, send even a small text file as a blob, which keeps its executable bit and does not count toward the
    size limit for text. The server does not accept this field."""
    blob: Text | None = None
    """The digest of an uploaded directory or file, such as `sha256:…`."""
    text: Text | None = None
    """The content of the file. Written verbatim unless `fill` or `each` is set."""
    fill: Bool = False
    """Substitute `${...}` references in `text`, as in `env`."""
    each: Annotated[Text, Field(min_length=1)] | None = None
    """The name of a job entry. `text` is repeated for each of its jobs, with `${each.address}` and `${each.port}`
    substituted. Implies `fill`."""
    ready: Bool = False
    """With `each`, list only the jobs that are ready, and remove a job from the file before it is stopped. If none is
    ready, the file lists every job that has a node. Requires `reloadSignal`."""
    secret: Text | None = None
    """The secret whose value is the content of the file. Requires `key`."""
    key: Text | None = None
    """The key within `secret`."""
    mask: Bool = True
    """Whether the secret's value is replaced with `***` in the job's output."""
    revision: Revision | None = None
    """An opaque string, such as the key's digest in `rmctl secret list`. Changing it restarts the job, which then
    reads the secret's current value."""
    reload: Bool = False
    """With `secret`, a new `revision` rewrites the file and sends `reloadSignal` instead of restarting the job.
    Requires `mask: false`, because only the value that an instance was started with can be masked."""
    read_only: Bool = False
    """Prevent the container from changing the file. Requires an absolute path. With `persistentVolumes: true`, a
    service's changes to any other such file are kept until its source changes. A `blob` there is read-only, unless it
    is a single file that is kept in this way, and states `false`."""

    @model_validator(mode="after")
    def _one_source(self) -> FileSource:
        if self.from_ is not None:
            raise InvalidField("from", "only `rmctl apply`, `diff` and `plan` read files; send text instead")
        if self.upload is not None:
            raise InvalidField("upload", "requires from")
        if (self.secret is None) != (self.key is None):
            raise ValueError("secret and key must be set together")
        if sum(source is not None for source in (self.text, self.secret, self.blob)) != 1:
            raise ValueError(EXPECTED)
        if self.secret is None and (self.revision is not None or not self.mask):
            raise InvalidField("revision" if self.mask else "mask", "requires secret and key")
        if self.reload and self.mask:
            raise InvalidField("reload", "requires secret, key and mask: false; a reloaded value cannot be masked")
        if self.blob is not None and not BLOB_DIGEST.fullmatch(self.blob):
            raise InvalidField("blob", f"expected sha256: and 64 lowercase hex digits, got {quoted(self.blob)}")
        if self.each is not None and self.text is None:
            raise InvalidField("each", "requires text, which is repeated for each job")
        if self.ready and self.each is None:
            raise InvalidField("ready", "requires each, which names the entry whose ready jobs are listed")
        if self.fill and self.text is None:
            verbatim = "secret values" if self.blob is None else "blobs"
            raise InvalidField("fill", f"requires text; {verbatim} are written verbatim")
        if self.text is not None and "\0" in self.text:
            raise ValueError("must not contain a null character")
        return self

    def texts_with_references(self, path: str) -> Iterator[tuple[str, str]]:
        """Yield (field, text) for each string subject to `${…}` substitution."""
        if self.text is not None and (self.fill or self.each is not None):
            yield from filled_texts(path, self.text, self.each)

    @property
    def size(self) -> int:
        """The content size in bytes, or 0 for a secret or a blob."""
        return len((self.text or "").encode())


class JobFile(Frozen):
    """A job's file. Text content is stored once, by digest; a secret is read when the file is written."""

    digest: Text | None = None
    """The SHA-256 digest of the text, in hex. Unset for a secret or a blob."""
    blob: Text | None = None
    """The digest of the archive that is unpacked at this path."""
    bytes: Count = 0
    """The size of the text."""
    fill: Bool = False
    """Whether `${...}` references in the text are substituted."""
    each: Text | None = None
    """The name of a job entry. The text is repeated for each of its jobs."""
    ready: Bool = False
    """Whether the text is repeated only for ready jobs."""
    replica: Bool = False
    """Whether the text refers to `${replica.state}` or `${replica.term}`."""
    secret: Text | None = None
    """The secret whose value is the content of the file."""
    key: Text | None = None
    """The key within `secret`."""
    mask: Bool = True
    """Whether the secret's value is masked in the job's output."""
    revision: Text | None = None
    """The secret's revision, as given in the manifest."""
    reload: Bool = False
    """Whether a new revision is written to a running instance."""
    read_only: Bool = False
    """Whether a text or secret file is mounted read-only."""
    template: Text | None = None
    """The template that supplies the file. Unset if it comes from the job entry."""

    @property
    def content(self) -> tuple[object, ...]:
        """A key that is equal for files with identical content.

        It is part of run fingerprints, so the newer fields are omitted when they have their default values.
        """
        optional = filter(None, ["ready" if self.ready else None, self.blob, "readOnly" if self.read_only else None])
        secret_options = () if self.mask and self.revision is None else (self.mask, self.revision)
        return (self.digest, self.fill, self.each, self.secret, self.key, *optional, *secret_options)


def filled_texts(path: str, text: str, each: str | None) -> Iterator[tuple[str, str]]:
    """Yield (field, text) for each string in a file that may contain `${…}` references.

    A file with `each` also yields an implicit reference to all jobs of the entry that `each` names.
    """
    if each is None:
        yield f"files.{path}", text
    else:
        yield f"files.{path}", with_values(text, {EACH_ADDRESS: "", EACH_PORT: ""})
        yield each_field(path), f"${{job.{each}.all}}"


def each_field(path: str) -> str:
    return f"files.{path}.each"


def _source(value: object) -> object:
    """Expand a plain string to `{text: ...}`."""
    if isinstance(value, str):
        return {"text": value}
    if isinstance(value, dict | FileSource):
        return value
    hint = "; put it in quotes" if isinstance(value, int | float) else ""
    raise ValueError(f"{EXPECTED}; got {describe_type(value)}{hint}")


def path_problem(path: str) -> str | None:
    """Return why the path is invalid, or None. It must be relative to the job directory, or absolute in a container."""
    components = path.removeprefix("/").split("/")
    if not path or path.startswith("~") or ".." in components or not path.isprintable():
        return 'must be a file inside the job directory, without ".." or control characters'
    if path != posixpath.normpath(path) or path.startswith("//") or path in (".", "/"):
        return f"must be {posixpath.normpath(path).replace('//', '/')}" if path not in (".", "/") else "is a directory"
    if path.startswith("/") and ":" in path:
        return "must not contain a colon"
    if f"{path}/".startswith(f"{JOB_DIRECTORY}/"):
        return f"is in the job directory: use {path.removeprefix(JOB_DIRECTORY).removeprefix('/') or 'a relative path'}"
    if len(path.encode()) > MAX_PATH_BYTES or max(len(component.encode()) for component in components) > MAX_NAME_BYTES:
        return f"is too long: the limit is {MAX_PATH_BYTES} bytes, and {MAX_NAME_BYTES} per path component"
    return None


def _paths(value: dict[str, FileSource]) -> dict[str, FileSource]:
    for path, source in value.items():
        problem = None if path == ROOT and source.blob is not None else path_problem(path)
        if problem is not None:
            raise ValueError(f'"{path}" {problem}')
        if source.read_only and not path.startswith("/"):
            raise ValueError(f'"{path}" must be an absolute path in a container, because readOnly is set')
    problem = nesting_problem(value)
    if problem is not None:
        raise ValueError(problem)
    return value


def nesting_problem(paths: Mapping[str, FileSource | JobFile]) -> str | None:
    """Return an error message if there are too many files or one path is a parent directory of another, or None.

    A path may be inside a blob that is unpacked in the job directory, but not inside one that is mounted read-only.
    """
    if len(paths) > MAX_FILES:
        return f"must have at most {MAX_FILES} files, got {len(paths)}"
    for path in sorted(paths):
        for directory in filter(paths.__contains__, _parents(path)):
            if paths[directory].blob is None:
                return f'"{directory}" cannot be both a file and a parent directory of "{path}"'
            if directory.startswith("/"):
                return f'"{path}" cannot be inside "{directory}", which is mounted read-only'
    return None


def _parents(path: str) -> Iterator[str]:
    while path := posixpath.dirname(path).rstrip("/"):
        yield path


Files = Annotated[
    dict[Text, Annotated[FileSource, BeforeValidator(_source, json_schema_input_type=Text | FileSource)]],
    SizeLimit(MAX_FILES),
    AfterValidator(_paths),
    Field(default_factory=dict),
]


def total_size(files: Mapping[str, FileSource]) -> int:
    """Return the total content size in bytes."""
    return sum(source.size for source in files.values())


def size_problem(size: int, limit: int) -> str | None:
    """Return an error message if the files exceed the size limit of a bundle or template, or None."""
    if size <= limit:
        return None
    bundle, template = MAX_BUNDLE_BYTES // KIB, MAX_TEMPLATE_BYTES // KIB
    return (
        f"total size is {-(-size // KIB)} KiB, but the limit is {bundle} KiB per bundle ({template} KiB per template)"
    )


def to_job_file(source: FileSource, template: str | None = None) -> JobFile:
    """Convert a manifest's file to the form stored on a job."""
    if source.text is None:
        return JobFile(
            blob=source.blob,
            secret=source.secret,
            key=source.key,
            mask=source.mask,
            revision=source.revision,
            reload=source.reload,
            read_only=source.read_only and source.blob is None,
            template=template,
        )
    fill = source.fill or source.each is not None
    digest = digest_of(source.text)
    return JobFile(
        digest=digest,
        bytes=source.size,
        fill=fill,
        each=source.each,
        ready=source.ready,
        replica=fill and not set(REPLICA).isdisjoint(reference_names(source.text)),
        read_only=source.read_only,
        template=template,
    )
