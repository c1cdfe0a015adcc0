"""Polls the EC2 instance metadata service for interruption notices."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Mapping
from email.utils import parsedate_to_datetime
from http.client import HTTPException
from typing import NamedTuple
from urllib.parse import urlsplit

import anyio
import structlog

from rmctl.agent.errors import AgentError, InvalidSettings
from rmctl.agent.http_client import fetch
from rmctl.agent.tasks import wait_in_thread
from rmctl.api.proto import agent_pb2 as wire
from rmctl.resources.instants import timestamp

EC2 = "ec2"
"""Shorthand for the standard EC2 metadata service address."""
EC2_ADDRESS = "http://169.254.169.254"
ENDPOINT_VARIABLE = "AWS_EC2_METADATA_SERVICE_ENDPOINT"
"""Overrides the standard address, as it does in the AWS SDKs."""
POLL_SECONDS = 5.0
REQUEST_TIMEOUT_SECONDS = 2.0
TOKEN_TTL_SECONDS = 21_600
"""The maximum token lifetime that the service allows. A token may expire earlier."""
TOKEN = "/latest/api/token"  # noqa: S105 (a path)
TOKEN_HEADER = "X-aws-ec2-metadata-token"  # noqa: S105 (a name)
SPOT = "/latest/meta-data/spot/instance-action"
REBALANCE = "/latest/meta-data/events/recommendations/rebalance"
MAINTENANCE = "/latest/meta-data/events/maintenance/scheduled"
DISRUPTIVE_EVENTS = ("instance-retirement", "instance-stop", "instance-reboot", "system-reboot")
MAINTENANCE_LEAD_SECONDS = 3600.0
"""How long before a maintenance event the node is drained.

Events are scheduled days ahead and may be canceled, so draining earlier would leave a paid instance idle.
"""
MAX_BYTES = 16_384
OK, UNAUTHORIZED, NOT_FOUND = 200, 401, 404

log = structlog.get_logger()


class MetadataUnavailable(AgentError):
    """The metadata service returned no usable response, so it is unknown whether a notice is pending."""


class MetadataAddress(NamedTuple):
    host: str
    port: int


def parse_address(text: str, environment: Mapping[str, str] = os.environ) -> MetadataAddress:
    """Parse `ec2` or `http://HOST[:PORT]`. Raises InvalidSettings."""
    url = (environment.get(ENDPOINT_VARIABLE) or EC2_ADDRESS) if text == EC2 else text
    try:
        parts = urlsplit(url)
        port = parts.port or 80
    except ValueError:
        parts, port = urlsplit(""), 0
    plain = parts.path in ("", "/") and not (parts.query or parts.fragment or parts.username)
    if parts.scheme != "http" or not parts.hostname or not plain:
        if text == EC2:
            raise InvalidSettings(f'{ENDPOINT_VARIABLE}: expected http://HOST[:PORT], got "{url}"')
        raise InvalidSettings(f'--metadata: expected {EC2} or http://HOST[:PORT], got "{text}"')
    return MetadataAddress(parts.hostname, port)


class MetadataService:
    """A client for version 2 of the instance metadata service (IMDSv2), which requires a session token."""

    def __init__(
        self,
        address: MetadataAddress,
        *,
        now: Callable[[], float] = time.time,
        timeout_seconds: float = REQUEST_TIMEOUT_SECONDS,
    ) -> None:
        self._address = address
        self._now = now
        self._timeout_seconds = timeout_seconds
        self._token = ""

    async def find_notice(self) -> wire.Notice | None:
        """Return the most urgent notice, or None if there is none. Raises MetadataUnavailable.

        The order of priority is spot interruption, scheduled maintenance, rebalance recommendation.
        """
        action = await self._get(SPOT)
        if action is not None:
            return wire.Notice(kind="spotInterruption", deadline=_time(SPOT, action, "time"), at=self._now())
        try:
            maintenance = await self._find_maintenance()
        except MetadataUnavailable:
            if (recommendation := await self._find_recommendation()) is None:
                raise
            return recommendation
        return maintenance if maintenance is not None else await self._find_recommendation()

    async def _find_maintenance(self) -> wire.Notice | None:
        body, now = await self._get(MAINTENANCE), self._now()
        deadline = _maintenance_deadline(body, now) if body else None
        return None if deadline is None else wire.Notice(kind="scheduledMaintenance", deadline=deadline, at=now)

    async def _find_recommendation(self) -> wire.Notice | None:
        body = await self._get(REBALANCE)
        if body is None:
            return None
        return wire.Notice(kind="rebalanceRecommendation", at=_time(REBALANCE, body, "noticeTime"))

    async def _get(self, path: str) -> bytes | None:
        """Return the response body, or None if the path does not exist. An expired token is refreshed once."""
        status, body = await self._get_with_token(path)
        if status == UNAUTHORIZED:
            self._token = ""
            status, body = await self._get_with_token(path)
        if status == NOT_FOUND:
            return None
        if status != OK:
            raise MetadataUnavailable(f"{path} returned HTTP {status}")
        return body

    async def _get_with_token(self, path: str) -> tuple[int, bytes]:
        if not self._token:
            status, body = await self._request("PUT", TOKEN, {f"{TOKEN_HEADER}-ttl-seconds": str(TOKEN_TTL_SECONDS)})
            if status != OK:
                raise MetadataUnavailable(f"{TOKEN} returned HTTP {status}")
            self._token = body.decode("latin-1").strip()
        return await self._request("GET", path, {TOKEN_HEADER: self._token})

    async def _request(self, method: str, path: str, headers: Mapping[str, str]) -> tuple[int, bytes]:
        try:
            with anyio.fail_after(self._timeout_seconds):  # also covers name resolution
                return await wait_in_thread(
                    fetch, self._address, method, path, headers, self._timeout_seconds, MAX_BYTES
                )
        except TimeoutError:
            raise MetadataUnavailable(f"{path} timed out") from None
        except (OSError, HTTPException, ValueError) as error:
            raise MetadataUnavailable(f"request to {path} failed: {type(error).__name__}") from error


def _time(path: str, body: bytes, field: str) -> float:
    """Parse a timestamp field of a JSON response. Raises MetadataUnavailable."""
    try:
        return timestamp(json.loads(body)[field])
    except (ValueError, LookupError, TypeError, RecursionError):
        raise MetadataUnavailable(f"{path} returned no valid {field}") from None


def _maintenance_deadline(body: bytes, now: float) -> float | None:
    """Return the deadline of the next stop or reboot event within the lead time. Raises MetadataUnavailable.

    Once an event's window has opened, the deadline is the window's end, which keeps the node cordoned until then.
    """
    deadlines = []
    try:
        for event in json.loads(body):
            if event["State"] == "active" and event["Code"] in DISRUPTIVE_EVENTS:
                start = parsedate_to_datetime(event["NotBefore"]).timestamp()
                if start <= now and event.get("NotAfter"):
                    deadlines.append(parsedate_to_datetime(event["NotAfter"]).timestamp())
                elif start <= now + MAINTENANCE_LEAD_SECONDS:
                    deadlines.append(start)
    except (ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError):
        raise MetadataUnavailable(f"{MAINTENANCE} returned an invalid event list") from None
    return min(deadlines, default=None)


class NoticeWatcher:
    """Reports each new interruption notice. Each distinct metadata service error is logged only once."""

    def __init__(self, service: MetadataService, report: Callable[[wire.Notice], None]) -> None:
        self._service = service
        self._report = report
        self._reported: tuple[str, float] | None = None
        self._problems: set[str] = set()

    async def run(self) -> None:
        while True:
            await self.check()
            await anyio.sleep(POLL_SECONDS)

    async def check(self) -> None:
        try:
            notice = await self._service.find_notice()
        except MetadataUnavailable as problem:
            if str(problem) not in self._problems:
                self._problems.add(str(problem))
                log.warning("cannot read the metadata service; interruption notices may be missed", reason=str(problem))
            return
        if notice is None:
            return
        notice_key = notice.kind, notice.deadline or notice.at
        if notice_key != self._reported:
            self._reported = notice_key
            log.warning("received an interruption notice for this machine", kind=notice.kind)
            self._report(notice)
