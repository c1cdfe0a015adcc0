"""A client for the API that Docker and Podman share, over the unix socket of the engine.

Only the standard library is used, so that small processes can use it too. Calls block; `cut` ends the one for which
another thread waits.

Every call has a deadline that covers connecting, sending and the whole response. Only the output streams of `attach`
and `execute` are exempt, once the engine has accepted them: they last as long as their process.
"""

from __future__ import annotations

import json
import struct
import threading
import time
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import suppress
from http.client import HTTPException, HTTPResponse
from io import BufferedReader
from pathlib import Path
from typing import Any, NamedTuple, Self
from urllib.parse import quote, urlencode

from rmctl.agent.containers.podman import has_cpusets, translate_settings
from rmctl.agent.http_client import Connection, Deadline

CALL_TIMEOUT_SECONDS = 300.0
PULL_TIMEOUT_SECONDS = 6 * 3600.0
"""A pull also fails once the engine has reported nothing for the timeout of an ordinary call."""
MAX_API_VERSION = "1.45"
"""The newest version of Docker's API that this client was tested with. Later ones drop deprecated fields."""
MAX_MESSAGE = 500
UNNAMED = "<none>"
NOT_FOUND = 404
PODMAN_API = "/libpod"
UPGRADE = {"Connection": "Upgrade", "Upgrade": "tcp"}
"""Turns a call into a stream in both directions."""
BOTH_STREAMS = {"stdout": "1", "stderr": "1"}
FRAME = struct.Struct(">B3xI")
"""Before each piece of output: whether it is of stdout or stderr, and its length."""
MAX_READ_BYTES = 1024 * 1024
"""A read allocates what it asks for, and a damaged frame header can claim 4 GiB."""


class Image(NamedTuple):
    """An image that the engine holds, with its references: `tags` such as `nginx:1.27`, `versions` with a digest."""

    id: str
    tags: tuple[str, ...]
    versions: tuple[str, ...]
    digest: str = ""
    """That of its manifest for this machine, which only Podman tells. A list for several platforms has another one."""


class EngineError(Exception):
    """The engine refused a call, or failed; the text is its own message."""


class Unreachable(EngineError):
    """The engine gave no answer, or an incomplete one."""


class TimedOut(Unreachable):
    """The call missed its deadline. The engine may still carry it out."""


class Missing(EngineError):
    """The engine has no such image or container."""


class Engine:
    """One connection to the engine, for one call after the other."""

    def __init__(
        self, path: Path, timeout_seconds: float = CALL_TIMEOUT_SECONDS, now: Callable[[], float] = time.monotonic
    ) -> None:
        self._path = path
        self._timeout_seconds = timeout_seconds
        self._deadline = Deadline(now)
        self._connection = Connection(path, self._deadline)
        self._prefix: str | None = None
        self._podman = ""
        """The version of Podman; empty for Docker."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """The next call connects again."""
        self._connection.close()

    def cut(self) -> None:
        """End the present call, and refuse later ones. May be called from any thread."""
        self._connection.cut()

    def version(self) -> str:
        """The version of Docker or Podman. Raises EngineError."""
        if self.is_podman():
            return self._podman  # its answer to /version takes seconds
        found = self._ask("GET", "/version")
        return str(found.get("Version", "")) if isinstance(found, dict) else ""

    def is_podman(self) -> bool:
        """Raises EngineError."""
        self._deadline.start(self._timeout_seconds)
        try:
            self._greet()
        except (OSError, HTTPException) as error:
            raise self._lost(error) from error
        return bool(self._podman)

    def keeps_containers(self) -> bool:
        """Whether containers live on while the engine restarts: those of Podman do, those of Docker if it is set so."""
        if self.is_podman():
            return True
        settings = self._ask("GET", "/info")
        return isinstance(settings, dict) and bool(settings.get("LiveRestoreEnabled"))

    def supports_cpusets(self) -> bool:
        """Whether the engine can confine a container to CPUs, which a rootless one often cannot. Raises EngineError."""
        if self.is_podman():
            return has_cpusets(self._ask("GET", f"{PODMAN_API}/info"))
        info = self._ask("GET", "/info")
        return isinstance(info, dict) and bool(info.get("CPUSet"))

    def list_containers(self, label: str) -> tuple[str, ...]:
        """The names of the containers with this label, `KEY=VALUE`, that run or have ended. Raises EngineError."""
        query = {"all": "1", "filters": json.dumps({"label": [label]})}
        try:
            return tuple(found["Names"][0].lstrip("/") for found in self._ask("GET", "/containers/json", query))
        except (LookupError, AttributeError, TypeError) as error:
            raise Unreachable(f"{self._path} answers with an invalid list of containers") from error

    def list_volumes(self, label: str) -> tuple[str, ...]:
        """The names of the volumes with this label, `KEY=VALUE`. Raises EngineError."""
        found = self._ask("GET", "/volumes", {"filters": json.dumps({"label": [label]})})
        try:
            return tuple(volume["Name"] for volume in found["Volumes"] or ())
        except (LookupError, TypeError) as error:
            raise Unreachable(f"{self._path} answers with an invalid list of volumes") from error

    def create_volume(self, name: str, labels: Mapping[str, str]) -> None:
        """Create a volume unless it exists. Raises EngineError."""
        self._ask("POST", "/volumes/create", body={"Name": name, "Labels": dict(labels)})

    def remove_volume(self, name: str) -> None:
        """Remove a volume, if it exists. Raises EngineError, also while a container uses it."""
        with suppress(Missing):
            self._ask("DELETE", f"/volumes/{name}")

    def list_images(self) -> tuple[Image, ...]:
        """Raises EngineError."""
        images = self._ask("GET", "/images/json")
        try:
            return tuple(
                Image(
                    _image_id(image["Id"]),
                    _named(image["RepoTags"]),
                    _named(image["RepoDigests"]),
                    image.get("Digest") or "",
                )
                for image in images
            )
        except (AttributeError, KeyError, TypeError) as error:
            raise Unreachable(f"{self._path} answers with an invalid list of images") from error

    def remove_image(self, image: str) -> None:
        """Remove an image, if it exists. Raises EngineError, also while a container uses it."""
        with suppress(Missing):
            self._ask("DELETE", f"/images/{image}")

    def list_used_images(self) -> frozenset[str]:
        """The ids of the images of all containers. Raises EngineError."""
        found = self._ask("GET", "/containers/json", {"all": "1"})
        try:
            return frozenset(_image_id(one["ImageID"]) for one in found)
        except (KeyError, TypeError, AttributeError) as error:
            raise Unreachable(f"{self._path} answers with an invalid list of containers") from error

    def find_folder(self) -> str:
        """The folder of this machine in which the engine keeps its images. Raises EngineError."""
        found = self._ask("GET", "/info")
        return str(found.get("DockerRootDir") or "/") if isinstance(found, dict) else "/"

    def pull(self, reference: str, login: str = "") -> Iterator[Mapping[str, Any]]:
        """Pull an image, and yield the engine's reports about its layers until the end. Raises EngineError.

        `login` is the value of the header `X-Registry-Auth`.
        """
        headers = {"X-Registry-Auth": login} if login else {}
        answer = self._request("POST", "/images/create", {"fromImage": reference}, headers)
        self._deadline.start(PULL_TIMEOUT_SECONDS, idle_seconds=self._timeout_seconds)
        yield from self._reports(answer)

    def import_image(self, reference: str, archive: bytes) -> None:
        """Create an image from a tar archive of its files. Raises EngineError."""
        answer = self._request("POST", "/images/create", {"fromSrc": "-", "repo": reference}, body=archive)
        for _ in self._reports(answer):
            pass

    def create_container(self, name: str, settings: Mapping[str, Any]) -> None:
        """Create a container; `settings` are those of the API. Raises EngineError, also if the name is in use."""
        if "DeviceRequests" in settings["HostConfig"] and self.is_podman():
            self._ask("POST", f"{PODMAN_API}/containers/create", body=translate_settings(name, settings))
        else:
            self._ask("POST", "/containers/create", {"name": name}, settings)

    def start_container(self, name: str) -> None:
        """Repeating it changes nothing. Raises EngineError."""
        self._ask("POST", f"/containers/{name}/start")

    def find_container(self, name: str) -> Mapping[str, Any] | None:
        """The state of a container: `Running`, `ExitCode` and others. None if there is none. Raises EngineError."""
        try:
            found = self._ask("GET", f"/containers/{name}/json")
        except Missing:
            return None
        state = found.get("State") if isinstance(found, dict) else None
        if not isinstance(state, dict):
            raise Unreachable(f"{self._path} answers with an invalid state of a container")
        return state

    def image_of(self, name: str) -> str:
        """The id of the image with which a container was created. Raises EngineError."""
        found = self._ask("GET", f"/containers/{name}/json")
        return _image_id(str(found.get("Image", ""))) if isinstance(found, dict) else ""

    def user_of_container(self, name: str) -> str:
        """`USER` or `USER:GROUP`, from the container's settings or its image; empty for root. Raises EngineError."""
        return _user(self._ask("GET", f"/containers/{name}/json"))

    def read_archive(self, name: str, path: str, max_bytes: int) -> bytes:
        """The start of a tar archive of a path in a container, which need not be running. Raises EngineError."""
        answer = self._request("GET", f"/containers/{name}/archive", {"path": path})
        try:
            return answer.read(max_bytes)
        except (OSError, HTTPException) as error:
            raise self._lost(error) from error
        finally:
            answer.close()
            self.close()  # the rest of the archive is still on its way

    def extract_archive(self, name: str, directory: str, archive: bytes) -> None:
        """Unpack a tar archive in a container, which need not be running. Raises EngineError.

        A file in the archive replaces a directory of the same name, with everything in it.
        """
        self._ask("PUT", f"/containers/{name}/archive", {"path": directory}, archive)

    def attach(self, name: str) -> Iterator[bytes]:
        """The output of a container from now until it ends. No other call can follow. Raises EngineError.

        The container waits while its output is not read. If it has ended already, Docker never ends the stream.
        """
        answer = self._request("POST", f"/containers/{name}/attach", {"stream": "1", **BOTH_STREAMS}, UPGRADE)
        self._deadline.lift()
        return (data for _, data in self._frames(answer.fp))

    def read_log(self, name: str, since: float) -> bytes:
        """The output that the engine has kept, from `since` (unix seconds) on. Raises EngineError."""
        answer = self._request("GET", f"/containers/{name}/logs", {"since": f"{since:.9f}", **BOTH_STREAMS})
        return b"".join(data for _, data in self._frames(answer))

    def execute(
        self, name: str, command: Sequence[str], given: bytes = b"", env: Sequence[str] = ()
    ) -> Generator[tuple[int, bytes], None, int]:
        """Run a command in a running container. Yields its output, each with 1 for stdout or 2 for stderr.

        `given` is its standard input, and `env` has additional variables as NAME=VALUE. Returns the exit code.
        Raises EngineError.
        """
        settings = {"AttachStdin": bool(given), "AttachStdout": True, "AttachStderr": True, "Cmd": list(command)}
        if env:
            settings["Env"] = list(env)
        made = self._ask("POST", f"/containers/{name}/exec", body=settings)
        try:
            started = f"/exec/{made['Id']}"
            headers = UPGRADE if given else {}
            answer = self._request("POST", f"{started}/start", None, headers, {"Detach": False, "Tty": False})
            self._deadline.lift()
            if given:
                threading.Thread(target=self._connection.send_all, args=(given,), daemon=True).start()
                yield from self._frames(answer.fp)
                self._connection.close()  # it speaks no HTTP any more; the next call makes another one
            else:
                yield from self._frames(answer)
            return int(self._ask("GET", f"{started}/json")["ExitCode"])
        except (KeyError, TypeError) as error:
            raise Unreachable(f"{self._path} does not answer how the command ended") from error

    def user_of_image(self, reference: str) -> str:
        """The user as which containers of an image run; empty for root. Raises EngineError."""
        return _user(self._ask("GET", f"/images/{reference}/json"))

    def signal_container(self, name: str, number: int) -> None:
        """Send a signal to the main process of a container. Raises EngineError, also if it does not run."""
        self._ask("POST", f"/containers/{name}/kill", {"signal": str(number)})

    def stop_container(self, name: str, seconds: float) -> None:
        """Send the signal with which the image wants to be stopped, and kill the container after so many seconds."""
        self._ask("POST", f"/containers/{name}/stop", {"t": str(int(seconds))}, extra_seconds=seconds)

    def remove_container(self, name: str) -> None:
        """Kill and remove a container with its unnamed volumes, if it exists. Raises EngineError."""
        with suppress(Missing):
            self._ask("DELETE", f"/containers/{name}", {"force": "1", "v": "1"})

    def _ask(
        self,
        method: str,
        path: str,
        query: Mapping[str, str] | None = None,
        body: Mapping[str, Any] | bytes | None = None,
        *,
        extra_seconds: float = 0.0,
    ) -> Any:
        """The JSON document of the answer, None if it is empty."""
        answer = self._request(method, path, query, body=body, extra_seconds=extra_seconds)
        try:
            return _parsed(answer.read())
        except (OSError, HTTPException) as error:
            raise self._lost(error) from error

    def _request(
        self,
        method: str,
        path: str,
        query: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
        body: Mapping[str, Any] | bytes | None = None,
        *,
        extra_seconds: float = 0.0,
    ) -> HTTPResponse:
        """Start the deadline, send a request, and return the response once its body begins. Raises EngineError.

        `body` is a JSON document or a tar archive. `extra_seconds` is for a call that asks the engine to wait.
        """
        self._deadline.start(self._timeout_seconds + extra_seconds)
        target = f"{quote(path)}?{urlencode(query or {})}"
        try:
            prefix = self._greet()
            if path.startswith(PODMAN_API):
                prefix = f"/v{self._podman}"
            data, kind = _encode(body)
            self._connection.request(method, prefix + target, data, {**kind, **(headers or {})})
            answer = self._connection.getresponse()
            if answer.status < 400:
                return answer
            problem = _parsed(answer.read())
        except (OSError, HTTPException) as error:
            raise self._lost(error) from error
        message = problem.get("message") if isinstance(problem, dict) else None
        refusal = Missing if answer.status == NOT_FOUND else EngineError
        raise refusal(str(message or f"{self._path} answers {answer.status}")[:MAX_MESSAGE])

    def _greet(self) -> str:
        """The beginning of paths for the negotiated version of the API. Only the first call asks for it."""
        if self._prefix is not None:
            return self._prefix
        self._connection.request("GET", "/_ping")
        answer = self._connection.getresponse()
        answer.read()
        version = answer.getheader("Api-Version")
        self._podman = answer.getheader("Libpod-Api-Version", "")
        if version and _numbers(version) > _numbers(MAX_API_VERSION):
            version = max(MAX_API_VERSION, self._min_api_version(), key=_numbers)
        self._prefix = f"/v{version}" if version else ""
        return self._prefix

    def _min_api_version(self) -> str:
        """Docker refuses versions below its minimum, which rises over time."""
        if self._podman:
            return ""
        self._connection.request("GET", "/version")
        versions = _parsed(self._connection.getresponse().read())
        return str(versions.get("MinAPIVersion", "")) if isinstance(versions, dict) else ""

    def _reports(self, answer: HTTPResponse) -> Iterator[Mapping[str, Any]]:
        """The progress reports of a pull or an import. A failure is one of them, since it follows the status 200."""
        for line in self._lines(answer):
            match _parsed(line):
                case {"errorDetail": {"message": message}} if message:
                    failure = EngineError(str(message)[:MAX_MESSAGE])
                case {"error": message} if message:  # deprecated since API 1.48
                    failure = EngineError(str(message)[:MAX_MESSAGE])
                case dict(report):
                    yield report
                    continue
                case _:
                    failure = Unreachable(f"{self._path} answers with an invalid report")
            self.close()  # the rest of the response is unread
            raise failure

    def _lines(self, answer: HTTPResponse) -> Iterator[bytes]:
        try:
            while line := answer.readline():
                if line.strip():
                    yield line
            answer.close()  # after a body of known length, readline leaves the connection busy
        except (OSError, HTTPException) as error:
            raise self._lost(error) from error

    def _frames(self, answer: HTTPResponse | BufferedReader) -> Iterator[tuple[int, bytes]]:
        try:
            while len(head := answer.read(FRAME.size)) == FRAME.size:
                stream, length = FRAME.unpack(head)
                while length and (data := answer.read(min(length, MAX_READ_BYTES))):
                    length -= len(data)
                    yield stream, data
        except (OSError, HTTPException) as error:
            raise self._lost(error) from error

    def _lost(self, error: Exception) -> Unreachable:
        self.close()  # a late response must not be taken for that of the next call
        if isinstance(error, TimeoutError):
            return TimedOut(f"{self._path} has not answered in time")
        reason = (error.strerror if isinstance(error, OSError) else None) or str(error) or type(error).__name__
        return Unreachable(f"cannot reach the container engine at {self._path}: {reason}")


def _encode(body: Mapping[str, Any] | bytes | None) -> tuple[bytes | None, dict[str, str]]:
    if body is None:
        return None, {}
    if isinstance(body, bytes):
        return body, {"Content-Type": "application/x-tar"}
    return json.dumps(body).encode(), {"Content-Type": "application/json"}


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(int(part) for part in version.split(".") if part.isdecimal())


def _user(inspected: Any) -> str:
    settings = inspected.get("Config") if isinstance(inspected, dict) else None
    return str((settings or {}).get("User") or "")


def _image_id(text: str) -> str:
    """Podman leaves the prefix out in some answers."""
    return text.removeprefix("sha256:")


def _named(references: Sequence[str] | None) -> tuple[str, ...]:
    return tuple(one for one in references or () if not one.startswith(UNNAMED))


def _parsed(text: bytes) -> Any:
    """None for anything but JSON."""
    try:
        return json.loads(text)
    except ValueError:
        return None
