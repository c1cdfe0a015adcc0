"""Contexts: named servers and their credentials, stored in a file that only its owner can read."""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from rmctl.cli import messages
from rmctl.cli.errors import BadEnvironment, UsageError
from rmctl.cli.output.terminal import warn

CONFIG_FILE = "rmctl/config.toml"
CREDENTIAL_ENV_VARS = {"token": "RMCTL_TOKEN", "authority": "RMCTL_AUTHORITY", "certificate": "RMCTL_CERTIFICATE"}
ID_TOKEN_ENV_VAR = "RMCTL_ID_TOKEN"  # noqa: S105


class Context(NamedTuple):
    """A server address and, for TCP connections, its credentials.

    `certificate` is the path of the client certificate and its key; `authority` is the path of the CA certificate.
    `RMCTL_TOKEN`, `RMCTL_CERTIFICATE` and `RMCTL_AUTHORITY` override the corresponding fields.
    """

    server: str | None = None
    project: str | None = None
    token: str | None = None
    authority: str | None = None
    certificate: str | None = None
    name: str = ""
    issuer: str | None = None
    """The identity provider, if the token comes from single sign-on."""


def contexts_file() -> Path:
    """Return `RMCTL_CONFIG` if set, otherwise `rmctl/config.toml` under the user's configuration directory."""
    override = os.environ.get("RMCTL_CONFIG")
    if override:
        return Path(override)
    config_home = os.environ.get("XDG_CONFIG_HOME")
    if config_home:
        return Path(config_home) / CONFIG_FILE
    path = Path.home() / ".config" / CONFIG_FILE
    if os.access(path, os.R_OK) or os.access(Path.home(), os.W_OK):
        return path
    # `sudo -E -u USER`, with which JupyterHub runs `squeue`, leaves HOME as it was.
    with suppress(OSError, KeyError):
        if Path.home().stat().st_uid != os.getuid():
            import pwd

            return Path(pwd.getpwuid(os.getuid()).pw_dir) / ".config" / CONFIG_FILE
    return path


def find_context(name: str | None) -> Context:
    """Return the named context, falling back to the current context and then to an empty one.

    Raises UsageError if the file is invalid or the context is not defined.
    """
    path = contexts_file()
    try:
        with path.open("rb") as file:
            mode = os.fstat(file.fileno()).st_mode
            document = _parse(path, file.read(1 << 20))
    except FileNotFoundError:
        document, mode = {}, 0
    except OSError as error:
        raise UsageError(messages.BAD_CONTEXTS.format(path=path, problem=error.strerror)) from None
    contexts = document.get("contexts", {})
    selected = name or document.get("current-context")
    if selected is None:
        return Context()
    entry = contexts.get(selected) if isinstance(contexts, dict) else None
    if not isinstance(entry, dict):
        raise UsageError(messages.NO_CONTEXT.format(path=path, name=selected))
    fields = {key: entry.get(key) for key in Context._fields if key != "name"}
    invalid_key = next((key for key, value in fields.items() if value is not None and not isinstance(value, str)), None)
    if invalid_key is not None:
        problem = f"contexts.{selected}.{invalid_key}: expected a string"
        raise UsageError(messages.BAD_CONTEXTS.format(path=path, problem=problem))
    if fields["token"] and mode & (stat.S_IRWXG | stat.S_IRWXO):
        from shlex import quote

        warn(messages.INSECURE_CONTEXTS_FILE.format(path=path, quoted=quote(str(path))))
    return Context(**fields, name=selected)


def _parse(path: Path, data: bytes) -> dict[str, Any]:
    from rmctl.resources.documents.toml import NotToml, toml_value

    try:
        return toml_value(data)
    except NotToml as error:
        raise UsageError(messages.BAD_CONTEXTS.format(path=path, problem=error)) from None


def write_private(path: Path, text: str) -> None:
    """Create a file that only the user can read. Raises BadEnvironment if it exists or cannot be created."""
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except OSError as error:
        raise BadEnvironment(f"{path}: {error.strerror}") from None
    with os.fdopen(descriptor, "w", encoding="utf-8") as file:
        file.write(text)


def read_token(path: Path) -> str:
    """Read a token file. Raises BadEnvironment if it is unreadable."""
    try:
        return path.read_text(encoding="utf-8-sig").strip()
    except (OSError, UnicodeDecodeError) as error:
        raise BadEnvironment(f"{path}: {getattr(error, 'strerror', None) or 'not UTF-8'}") from None
