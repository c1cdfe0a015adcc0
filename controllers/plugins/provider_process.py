"""Calls the functions of a provider file, each in a process of its own and with a deadline."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import IO, Any

from rmctl.controllers.definitions.ipc.child import ChildProcess
from rmctl.controllers.definitions.ipc.runner_process import RunnerLimits
from rmctl.controllers.providers.machines.cloud import MAX_CONSOLE_CHARS, CallFailed
from rmctl.controllers.providers.machines.provider_api import Instance, Launch
from rmctl.resources.durations import format_duration
from rmctl.resources.quoting import without_terminal_codes
from rmctl.resources.secret_forms import MASK, mask

WORKER = "rmctl.controllers.plugins.provider_worker"
NETWORK_VARIABLES = (
    *("HTTPS_PROXY", "https_proxy", "HTTP_PROXY", "http_proxy", "NO_PROXY", "no_proxy"),
    *("SSL_CERT_FILE", "SSL_CERT_DIR", "REQUESTS_CA_BUNDLE"),
)
MAX_RESPONSE_BYTES = 32 * 1024 * 1024
MAX_ERROR_CHARS = 600
EXIT_SECONDS = 5.0
CREDENTIAL_PART = re.compile(r"""[^\s"'=:,]{8,}""")
"""A credentials file may hold several values, as JSON or as NAME=VALUE lines, of which an error quotes only one."""
WORD = re.compile(r"[\w+/-]{12,}")
"""An error may also quote the beginning of a token, as Hetzner's does when it throttles."""
TOKEN_LIKE = re.compile(r"[0-9A-Za-z+/]{64,}={0,2}")
"""Covers every join token, also in encoded user data. A listing's error may quote that of any instance."""


@dataclass(frozen=True)
class ProviderProcess:
    """Both files are read at every call, so a change takes effect without a restart.

    The timeouts add up to less than the claim on an effect, even for a termination, which makes five calls.
    """

    file: Path
    credentials: Path | None = None
    options: Mapping[str, Any] = field(default_factory=dict)
    launch_seconds: float = 60.0
    call_seconds: float = 20.0

    def check(self) -> None:
        """Import the file without calling it. Raises CallFailed."""
        self._call("load", (), self.call_seconds)

    def billing_period(self) -> float:
        return float(self._call("billing_period", (), self.call_seconds))

    def launch(self, request: Launch) -> Instance:
        return Instance(**self._call("launch", (asdict(request),), self.launch_seconds))

    def list_instances(self, region: str) -> Sequence[Instance]:
        return [Instance(**listed) for listed in self._call("list_instances", (region,), self.call_seconds)]

    def terminate(self, region: str, instance_id: str, *, force: bool) -> None:
        self._call("terminate", (region, instance_id, force), self.call_seconds)

    def console(self, region: str, instance_id: str) -> str:
        output = self._call("console", (region, instance_id), self.call_seconds)
        return _masked(output, self._read_credentials())[-MAX_CONSOLE_CHARS:]

    def _call(self, function: str, arguments: Sequence[Any], seconds: float) -> Any:
        credentials = self._read_credentials()
        config = {"credentials": credentials, "options": self.options}
        request = json.dumps({"function": function, "config": config, "arguments": arguments}, default=str)
        try:
            child = ChildProcess(
                WORKER,
                [str(self.file), str(seconds + EXIT_SECONDS)],
                memory_bytes=0,
                environment=RunnerLimits(pass_on=NETWORK_VARIABLES).environment,
                read_output=_discard,
            )
        except OSError as error:
            raise CallFailed("LATER", f"cannot start a process for {self.file.name}: {error.strerror}") from None
        try:
            line = _exchange(child, request.encode() + b"\n", seconds)
        except TimeoutError:
            raise CallFailed("UNKNOWN", f"{function} did not return within {format_duration(seconds)}") from None
        except OSError:
            line = b""
        finally:
            child.kill(EXIT_SECONDS)
        if not line.endswith(b"\n"):
            raise CallFailed("UNKNOWN", f"the process of {self.file.name} ended during {function}, without a result")
        response = json.loads(line)
        if "error" in response:
            words = map(without_terminal_codes, _masked(response["error"], credentials).split())
            raise CallFailed(response["code"], " ".join(words)[:MAX_ERROR_CHARS])
        return response["result"]

    def _read_credentials(self) -> str:
        if self.credentials is None:
            return ""
        try:
            return os.fsdecode(self.credentials.read_bytes()).lstrip("\ufeff").strip()
        except OSError as error:
            raise CallFailed("CREDENTIALS", f"cannot read {self.credentials}: {error.strerror}") from None


def _exchange(child: ChildProcess, request: bytes, seconds: float) -> bytes:
    """Return the response, which lacks its newline if it is incomplete. Raises TimeoutError."""
    child.socket.settimeout(seconds)
    child.socket.sendall(request)
    with child.socket.makefile("rb") as reader:
        return reader.readline(MAX_RESPONSE_BYTES)


def _discard(output: IO[bytes]) -> None:
    """An SDK's debug output has credentials in forms that cannot all be masked."""
    with output:
        while output.read(65_536):
            pass


def _masked(text: str, credentials: str) -> str:
    proxies = (os.environ.get(name, "") for name in NETWORK_VARIABLES)
    secrets = [credentials, *CREDENTIAL_PART.findall(credentials), *(url for url in proxies if "@" in url)]
    secrets += (word for word in WORD.findall(text) if word in credentials)
    return TOKEN_LIKE.sub(MASK, mask(secrets)(text))
