"""A client for the Docker Engine API, which Podman also implements, over a Unix socket.

Imports only the standard library, to keep runner processes small. Calls block; another thread can interrupt one with
`abort`.

Every call has a deadline that covers connecting, sending and reading the whole response. The output streams of `attach`
and `execute` are exempt once they are established, because they last as long as the process does.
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
"""A pull also fails if the engine reports no progress for the duration of the regular call timeout."""
MAX_API_VERSION = "1.45"
"""The newest Docker API version that this client was tested against. Later versions drop deprecated fields."""
MAX_MESSAGE_LENGTH = 500
UNNAMED = "<none>"
NOT_FOUND = 404
PODMAN_API = "/libpod"
STABLE_GATEWAY_SINCE = (5,)
"""Podman 4 may come with a netavark that lets a bridge take the lowest MAC address among its ports."""
UPGRADE = {"Connection": "Upgrade", "Upgrade": "tcp"}
"""Upgrades a request to a bidirectional stream."""
BOTH_STREAMS = {"stdout": "1", "stderr": "1"}
FRAME = struct.Struct(">B3xI")
"""The header of an output frame: the stream (stdout or stderr) and the payload length."""
MAX_READ_BYTES = 1024 * 1024
"""Caps each read, because a read allocates the requested size and a corrupt frame header can specify up to 4 GiB."""


class Image(NamedTuple):
    """A local image. `tags` are references such as `nginx:1.27`, and `repo_digests` are references by digest."""

    id: str
    tags: tuple[str, ...]
    repo_digests: tuple[str, ...]
    digest: str = ""
    """The digest of this platform's manifest, reported only by Podman. It differs from that of a manifest list."""


class Network(NamedTuple):
    """A container network. `subnets` are in CIDR notation."""

    name: str
    subnets: tuple[str, ...]
    has_dns: bool = True
    """Whether the engine resolves the aliases of the network's containers. Podman needs a plugin for that."""
    has_stable_gateway: bool = True
    """Whether the bridge keeps its MAC address when a container leaves."""


class EngineError(Exception):
    """The engine rejected or failed a call. The message comes from the engine."""


class EngineUnreachable(EngineError):
    """The engine did not respond, or its response was incomplete."""


class EngineTimeout(EngineUnreachable):
    """The call exceeded its deadline. The engine may still complete it."""


class EngineNotFound(EngineError):
    """The image, container, volume or network does not exist."""


class Engine:
    """A single connection to the engine. Calls must not be made concurrently."""

    def __init__(
        self, path: Path, timeout_seconds: float = CALL_TIMEOUT_SECONDS, now: Callable[[], float] = time.monotonic
    ) -> None:
        self._path = path
        self._timeout_seconds = timeout_seconds
        self._deadline = Deadline(now)
        self._connection = Connection(path, self._deadline)
        self._prefix: str | None = None
        self._podman_version = ""
        """The Podman version; empty for Docker."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection. The next call reconnects."""
        self._connection.close()

    def abort(self) -> None:
        """Abort the current call and fail all later ones. Safe to call from any thread."""
        self._connection.abort()

    def version(self) -> str:
        """Return the Docker or Podman version. Raises EngineError."""
        if self.is_podman():
            return self._podman_version  # Podman takes seconds to respond to /version
        response = self._request_json("GET", "/version")
        return str(response.get("Version", "")) if isinstance(response, dict) else ""

    def is_podman(self) -> bool:
        """Return True if the engine is Podman. Raises EngineError."""
        self._deadline.start(self._timeout_seconds)
        try:
            self._negotiate_version()
        except (OSError, HTTPException) as error:
            raise self._connection_error(error) from error
        return bool(self._podman_version)

    def has_live_restore(self) -> bool:
        """Return True if containers survive an engine restart: always with Podman, and with Docker's live restore."""
        if self.is_podman():
            return True
        settings = self._request_json("GET", "/info")
        return isinstance(settings, dict) and bool(settings.get("LiveRestoreEnabled"))

    def supports_cpusets(self) -> bool:
        """Return True if the engine supports cpusets, which rootless engines often do not. Raises EngineError."""
        if self.is_podman():
            return has_cpusets(self._request_json("GET", f"{PODMAN_API}/info"))
        info = self._request_json("GET", "/info")
        return isinstance(info, dict) and bool(info.get("CPUSet"))

    def list_containers(self, label: str) -> tuple[str, ...]:
        """Return the names of running and exited containers with the label (`KEY=VALUE`). Raises EngineError."""
        query = {"all": "1", "filters": json.dumps({"label": [label]})}
        try:
            return tuple(
                container["Names"][0].lstrip("/") for container in self._request_json("GET", "/containers/json", query)
            )
        except (LookupError, AttributeError, TypeError) as error:
            raise EngineUnreachable(f"{self._path} returned an invalid container list") from error

    def list_volumes(self, label: str) -> tuple[str, ...]:
        """Return the names of the volumes with the label (`KEY=VALUE`). Raises EngineError."""
        response = self._request_json("GET", "/volumes", {"filters": json.dumps({"label": [label]})})
        try:
            return tuple(volume["Name"] for volume in response["Volumes"] or ())
        except (LookupError, TypeError) as error:
            raise EngineUnreachable(f"{self._path} returned an invalid volume list") from error

    def create_volume(self, name: str, labels: Mapping[str, str]) -> None:
        """Create a volume if it does not exist. Raises EngineError."""
        self._request_json("POST", "/volumes/create", body={"Name": name, "Labels": dict(labels)})

    def remove_volume(self, name: str) -> None:
        """Remove a volume if it exists. Raises EngineError, for example if the volume is in use."""
        with suppress(EngineNotFound):
            self._request_json("DELETE", f"/volumes/{name}")

    def list_networks(self, label: str = "") -> tuple[Network, ...]:
        """Return all networks, or those with the label (`KEY=VALUE`). Raises EngineError."""
        query = {"filters": json.dumps({"label": [label]})} if label else {}
        networks = self._request_json("GET", self._network_query_path(""), query)
        if not isinstance(networks, list):
            raise EngineUnreachable(f"{self._path} returned an invalid network list")
        return tuple(map(self._parse_network, networks))

    def find_network(self, name: str) -> Network | None:
        """Return a network, or None if it does not exist. Raises EngineError."""
        try:
            return self._parse_network(self._request_json("GET", self._network_query_path(f"/{name}")))
        except EngineNotFound:
            return None

    def _network_query_path(self, suffix: str) -> str:
        """Use Podman's native API: describing a network through its Docker API turns off that network's isolation."""
        return f"{PODMAN_API}/networks{suffix}/json" if self.is_podman() else f"/networks{suffix}"

    def _parse_network(self, network: Any) -> Network:
        try:
            if self._podman_version:
                subnets = tuple(pool["subnet"] for pool in network.get("subnets") or ())
                is_cni = network.get("network_interface", "").startswith("cni-")
                stable = is_cni or _parse_version(self._podman_version) >= STABLE_GATEWAY_SINCE
                return Network(network["name"], subnets, bool(network.get("dns_enabled")), stable)
            pools = (network.get("IPAM") or {}).get("Config") or ()
            return Network(network["Name"], tuple(pool["Subnet"] for pool in pools if pool.get("Subnet")))
        except (KeyError, AttributeError, TypeError) as error:
            raise EngineUnreachable(f"{self._path} returned an invalid network") from error

    def create_network(self, name: str, subnet: str, gateway: str, labels: Mapping[str, str]) -> Network:
        """Create a bridge that is isolated from other such bridges. Raises EngineError, as when the subnet is in use.

        Podman sets its `isolate` option on every bridge that is created through its Docker API.
        """
        settings = {
            "Name": name,
            "CheckDuplicate": True,  # before API 1.44, Docker allows several networks with the same name
            "Driver": "bridge",
            "IPAM": {"Config": [{"Subnet": subnet, "Gateway": gateway}]},
            "Labels": dict(labels),
        }
        self._request_json("POST", "/networks/create", body=settings)
        return self._parse_network(self._request_json("GET", self._network_query_path(f"/{name}")))

    def remove_network(self, name: str) -> None:
        """Remove a network if it exists. Raises EngineError, for example if a container is using it."""
        with suppress(EngineNotFound):
            self._request_json("DELETE", f"/networks/{name}")

    def list_images(self) -> tuple[Image, ...]:
        """Return the local images. Raises EngineError."""
        images = self._request_json("GET", "/images/json")
        try:
            return tuple(
                Image(
                    _image_id(image["Id"]),
                    _without_unnamed(image["RepoTags"]),
                    _without_unnamed(image["RepoDigests"]),
                    image.get("Digest") or "",
                )
                for image in images
            )
        except (AttributeError, KeyError, TypeError) as error:
            raise EngineUnreachable(f"{self._path} returned an invalid image list") from error

    def remove_image(self, image: str) -> None:
        """Remove an image if it exists. Raises EngineError, for example if the image is in use."""
        with suppress(EngineNotFound):
            self._request_json("DELETE", f"/images/{image}")

    def list_used_images(self) -> frozenset[str]:
        """Return the IDs of the images used by any container. Raises EngineError."""
        containers = self._request_json("GET", "/containers/json", {"all": "1"})
        try:
            return frozenset(_image_id(container["ImageID"]) for container in containers)
        except (KeyError, TypeError, AttributeError) as error:
            raise EngineUnreachable(f"{self._path} returned an invalid container list") from error

    def root_directory(self) -> str:
        """Return the host directory in which the engine stores images. Raises EngineError."""
        info = self._request_json("GET", "/info")
        return str(info.get("DockerRootDir") or "/") if isinstance(info, dict) else "/"

    def pull(self, reference: str, login: str = "") -> Iterator[Mapping[str, Any]]:
        """Pull an image, yielding the engine's per-layer progress reports. Raises EngineError.

        `login` is the value of the `X-Registry-Auth` header.
        """
        headers = {"X-Registry-Auth": login} if login else {}
        response = self._request("POST", "/images/create", {"fromImage": reference}, headers)
        self._deadline.start(PULL_TIMEOUT_SECONDS, idle_seconds=self._timeout_seconds)
        yield from self._reports(response)

    def import_image(self, reference: str, archive: bytes) -> None:
        """Create an image from a tar archive of its root file system. Raises EngineError."""
        response = self._request("POST", "/images/create", {"fromSrc": "-", "repo": reference}, body=archive)
        for _ in self._reports(response):
            pass

    def create_container(self, name: str, settings: Mapping[str, Any]) -> None:
        """Create a container from API-format `settings`. Raises EngineError, for example if the name is in use."""
        if "DeviceRequests" in settings["HostConfig"] and self.is_podman():
            self._request_json("POST", f"{PODMAN_API}/containers/create", body=translate_settings(name, settings))
        else:
            self._request_json("POST", "/containers/create", {"name": name}, settings)

    def start_container(self, name: str) -> None:
        """Start a container. Idempotent. Raises EngineError."""
        self._request_json("POST", f"/containers/{name}/start")

    def find_container(self, name: str) -> Mapping[str, Any] | None:
        """Return a container's state (`Running`, `ExitCode`, ...), or None if it does not exist. Raises EngineError."""
        try:
            container = self._request_json("GET", f"/containers/{name}/json")
        except EngineNotFound:
            return None
        state = container.get("State") if isinstance(container, dict) else None
        if not isinstance(state, dict):
            raise EngineUnreachable(f"{self._path} returned an invalid container state")
        return state

    def image_of(self, name: str) -> str:
        """Return the ID of the image that a container was created from. Raises EngineError."""
        container = self._request_json("GET", f"/containers/{name}/json")
        return _image_id(str(container.get("Image", ""))) if isinstance(container, dict) else ""

    def user_of_container(self, name: str) -> str:
        """Return `USER` or `USER:GROUP` from the container's config or image; empty for root. Raises EngineError."""
        return _user(self._request_json("GET", f"/containers/{name}/json"))

    def read_archive(self, name: str, path: str, max_bytes: int) -> bytes:
        """Return the first `max_bytes` of a tar archive of `path`. The container may be stopped. Raises EngineError."""
        response = self._request("GET", f"/containers/{name}/archive", {"path": path})
        try:
            return response.read(max_bytes)
        except (OSError, HTTPException) as error:
            raise self._connection_error(error) from error
        finally:
            response.close()
            self.close()  # discard the unread remainder of the archive

    def extract_archive(self, name: str, directory: str, archive: bytes) -> None:
        """Extract a tar archive into a container, which may be stopped. Raises EngineError.

        A file in the archive replaces a directory of the same name, including its contents.
        """
        self._request_json("PUT", f"/containers/{name}/archive", {"path": directory}, archive)

    def attach(self, name: str) -> Iterator[bytes]:
        """Stream a container's output until it exits. The connection cannot be reused. Raises EngineError.

        The container blocks if its output is not read. If it has already exited, Docker never closes the stream.
        """
        response = self._request("POST", f"/containers/{name}/attach", {"stream": "1", **BOTH_STREAMS}, UPGRADE)
        self._deadline.clear()
        return (data for _, data in self._frames(response.fp))

    def read_log(self, name: str, since: float) -> bytes:
        """Return the output that the engine has logged since the given Unix time. Raises EngineError."""
        response = self._request("GET", f"/containers/{name}/logs", {"since": f"{since:.9f}", **BOTH_STREAMS})
        return b"".join(data for _, data in self._frames(response))

    def execute(
        self, name: str, command: Sequence[str], stdin: bytes = b"", env: Sequence[str] = ()
    ) -> Generator[tuple[int, bytes], None, int]:
        """Run a command in a running container, yielding (stream, data) pairs: 1 is stdout and 2 is stderr.

        `env` holds additional variables as NAME=VALUE. The generator returns the exit code. Raises EngineError.
        """
        settings = {"AttachStdin": bool(stdin), "AttachStdout": True, "AttachStderr": True, "Cmd": list(command)}
        if env:
            settings["Env"] = list(env)
        created = self._request_json("POST", f"/containers/{name}/exec", body=settings)
        try:
            exec_path = f"/exec/{created['Id']}"
            headers = UPGRADE if stdin else {}
            response = self._request("POST", f"{exec_path}/start", None, headers, {"Detach": False, "Tty": False})
            self._deadline.clear()
            if stdin:
                threading.Thread(target=self._connection.send_all, args=(stdin,), daemon=True).start()
                yield from self._frames(response.fp)
                self._connection.close()  # an upgraded connection cannot be reused for HTTP
            else:
                yield from self._frames(response)
            return int(self._request_json("GET", f"{exec_path}/json")["ExitCode"])
        except (KeyError, TypeError) as error:
            raise EngineUnreachable(f"{self._path} did not report the command's exit code") from error

    def user_of_image(self, reference: str) -> str:
        """Return the image's default user; empty for root. Raises EngineError."""
        return _user(self._request_json("GET", f"/images/{reference}/json"))

    def signal_container(self, name: str, number: int) -> None:
        """Send a signal to a container's main process. Raises EngineError, for example if it is not running."""
        self._request_json("POST", f"/containers/{name}/kill", {"signal": str(number)})

    def stop_container(self, name: str, seconds: float) -> None:
        """Send the image's stop signal, and kill the container if it is still running after `seconds`."""
        self._request_json("POST", f"/containers/{name}/stop", {"t": str(int(seconds))}, extra_seconds=seconds)

    def remove_container(self, name: str) -> None:
        """Kill and remove a container and its anonymous volumes, if it exists. Raises EngineError."""
        with suppress(EngineNotFound):
            self._request_json("DELETE", f"/containers/{name}", {"force": "1", "v": "1"})

    def _request_json(
        self,
        method: str,
        path: str,
        query: Mapping[str, str] | None = None,
        body: Mapping[str, Any] | bytes | None = None,
        *,
        extra_seconds: float = 0.0,
    ) -> Any:
        """Send a request and return the parsed JSON response, or None if the body is empty."""
        response = self._request(method, path, query, body=body, extra_seconds=extra_seconds)
        try:
            return _parse_json(response.read())
        except (OSError, HTTPException) as error:
            raise self._connection_error(error) from error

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
        """Start the deadline, send a request, and return the response with its body unread. Raises EngineError.

        `body` is a JSON document or a tar archive. `extra_seconds` extends the deadline for calls that wait by design.
        """
        self._deadline.start(self._timeout_seconds + extra_seconds)
        target = f"{quote(path)}?{urlencode(query or {})}"
        try:
            prefix = self._negotiate_version()
            if path.startswith(PODMAN_API):
                prefix = f"/v{self._podman_version}"
            data, content_type = _encode(body)
            self._connection.request(method, prefix + target, data, {**content_type, **(headers or {})})
            response = self._connection.getresponse()
            if response.status < 400:
                return response
            error_body = _parse_json(response.read())
        except (OSError, HTTPException) as error:
            raise self._connection_error(error) from error
        message = error_body.get("message") if isinstance(error_body, dict) else None
        error_type = EngineNotFound if response.status == NOT_FOUND else EngineError
        raise error_type(str(message or f"{self._path} returned HTTP {response.status}")[:MAX_MESSAGE_LENGTH])

    def _negotiate_version(self) -> str:
        """Return the path prefix for the API version, which is negotiated on the first call and then cached."""
        if self._prefix is not None:
            return self._prefix
        self._connection.request("GET", "/_ping")
        response = self._connection.getresponse()
        response.read()
        version = response.getheader("Api-Version")
        self._podman_version = response.getheader("Libpod-Api-Version", "")
        if version and _parse_version(version) > _parse_version(MAX_API_VERSION):
            version = max(MAX_API_VERSION, self._min_api_version(), key=_parse_version)
        self._prefix = f"/v{version}" if version else ""
        return self._prefix

    def _min_api_version(self) -> str:
        """Return the oldest API version that Docker accepts. Newer Docker releases raise this minimum."""
        if self._podman_version:
            return ""
        self._connection.request("GET", "/version")
        versions = _parse_json(self._connection.getresponse().read())
        return str(versions.get("MinAPIVersion", "")) if isinstance(versions, dict) else ""

    def _reports(self, response: HTTPResponse) -> Iterator[Mapping[str, Any]]:
        """Yield the progress reports of a pull or import. Errors arrive in the stream, after the HTTP 200."""
        for line in self._lines(response):
            match _parse_json(line):
                case {"errorDetail": {"message": message}} if message:
                    failure = EngineError(str(message)[:MAX_MESSAGE_LENGTH])
                case {"error": message} if message:  # deprecated since API 1.48
                    failure = EngineError(str(message)[:MAX_MESSAGE_LENGTH])
                case dict(report):
                    yield report
                    continue
                case _:
                    failure = EngineUnreachable(f"{self._path} returned an invalid progress report")
            self.close()  # the rest of the response is unread
            raise failure

    def _lines(self, response: HTTPResponse) -> Iterator[bytes]:
        try:
            while line := response.readline():
                if line.strip():
                    yield line
            response.close()  # after a body of known length, readline leaves the connection busy
        except (OSError, HTTPException) as error:
            raise self._connection_error(error) from error

    def _frames(self, response: HTTPResponse | BufferedReader) -> Iterator[tuple[int, bytes]]:
        try:
            while len(header := response.read(FRAME.size)) == FRAME.size:
                stream, length = FRAME.unpack(header)
                while length and (data := response.read(min(length, MAX_READ_BYTES))):
                    length -= len(data)
                    yield stream, data
        except (OSError, HTTPException) as error:
            raise self._connection_error(error) from error

    def _connection_error(self, error: Exception) -> EngineUnreachable:
        self.close()  # a late response must not be mistaken for the next call's response
        if isinstance(error, TimeoutError):
            return EngineTimeout(f"request to {self._path} timed out")
        reason = (error.strerror if isinstance(error, OSError) else None) or str(error) or type(error).__name__
        return EngineUnreachable(f"cannot reach the container engine at {self._path}: {reason}")


def _encode(body: Mapping[str, Any] | bytes | None) -> tuple[bytes | None, dict[str, str]]:
    if body is None:
        return None, {}
    if isinstance(body, bytes):
        return body, {"Content-Type": "application/x-tar"}
    return json.dumps(body).encode(), {"Content-Type": "application/json"}


def _parse_version(version: str) -> tuple[int, ...]:
    return tuple(int(part) for part in version.split(".") if part.isdecimal())


def _user(inspected: Any) -> str:
    settings = inspected.get("Config") if isinstance(inspected, dict) else None
    return str((settings or {}).get("User") or "")


def _image_id(text: str) -> str:
    """Strip the `sha256:` prefix, which Podman omits in some responses."""
    return text.removeprefix("sha256:")


def _without_unnamed(references: Sequence[str] | None) -> tuple[str, ...]:
    return tuple(reference for reference in references or () if not reference.startswith(UNNAMED))


def _parse_json(text: bytes) -> Any:
    """Return the parsed document, or None if `text` is not valid JSON."""
    try:
        return json.loads(text)
    except ValueError:
        return None
