"""How the agent polls the instance metadata service for interruption notices."""

from __future__ import annotations

from typing import Any

import pytest
from structlog.testing import capture_logs

from rmctl.agent.errors import InvalidSettings
from rmctl.agent.notices import (
    ENDPOINT_VARIABLE,
    MAINTENANCE,
    REBALANCE,
    SPOT,
    TOKEN,
    MetadataService,
    NoticeWatcher,
    parse_address,
)
from rmctl.api.proto import agent_pb2 as wire
from rmctl.resources.instants import instant
from tests.fixtures.processes import metadata_server  # noqa: F401
from tests.support.metadata_service import MetadataServer, metadata_service

pytestmark = pytest.mark.anyio
NOW = 1_000.0
AT, LATER = "2026-12-23T10:00:00Z", "2026-12-23T10:05:00Z"


class Watched:
    def __init__(self, service: MetadataServer, **options: Any) -> None:
        self.reported: list[wire.Notice] = []
        self.now = NOW
        client = MetadataService(parse_address(service.url), now=lambda: self.now, **options)
        self._watch = NoticeWatcher(client, self.reported.append)

    async def check(self) -> list[str]:
        """Polls once, and returns the failure reasons that were logged."""
        with capture_logs() as logs:
            await self._watch.check()
        return [line["reason"] for line in logs if "reason" in line]


@pytest.mark.req("F410")
async def test_each_notice_is_reported_once_and_an_interruption_outranks_a_recommendation(service: MetadataServer):
    watcher = Watched(service)
    assert (await watcher.check(), watcher.reported) == ([], [])
    service.advise(AT)
    await watcher.check()
    await watcher.check()
    service.interrupt(AT)
    await watcher.check()
    await watcher.check()
    service.interrupt(LATER)
    await watcher.check()
    assert watcher.reported == [
        wire.Notice(kind="rebalanceRecommendation", at=instant(AT)),
        wire.Notice(kind="spotInterruption", deadline=instant(AT), at=NOW),
        wire.Notice(kind="spotInterruption", deadline=instant(LATER), at=NOW),
    ]


@pytest.mark.parametrize("code", ["instance-retirement", "instance-stop", "instance-reboot", "system-reboot"])
async def test_maintenance_is_reported_an_hour_ahead_and_until_its_window_closes(service: MetadataServer, code: str):
    service.schedule(
        {"Code": code, "NotBefore": "9 Jan 2027 09:00:00 GMT"},
        {"Code": code, "NotBefore": "23 Dec 2026 10:00:00 GMT", "NotAfter": "23 Dec 2026 10:05:00 GMT"},
    )
    watcher, start = Watched(service), instant(AT)
    for watcher.now in (start - 3601, start - 3600, start - 1, start, start + 3600):
        assert await watcher.check() == []
    assert watcher.reported == [
        wire.Notice(kind="scheduledMaintenance", deadline=start, at=start - 3600),
        wire.Notice(kind="scheduledMaintenance", deadline=instant(LATER), at=start),
    ]


@pytest.mark.parametrize("change", [{"Code": "system-maintenance"}, {"State": "canceled"}, {"State": "completed"}])
async def test_an_event_that_leaves_the_instance_running_is_ignored(service: MetadataServer, change: dict[str, str]):
    service.schedule({"Code": "instance-stop", "NotBefore": "1 Jan 1970 00:20:00 GMT", **change})
    watcher = Watched(service)
    assert (await watcher.check(), watcher.reported) == ([], [])


async def test_maintenance_ranks_between_a_recommendation_and_a_spot_interruption(service: MetadataServer):
    watcher = Watched(service)
    service.advise(AT)
    await watcher.check()
    service.schedule({"Code": "instance-stop", "NotBefore": "1 Jan 1970 00:20:00 GMT"})
    await watcher.check()
    service.interrupt(AT)
    await watcher.check()
    kinds = ["rebalanceRecommendation", "scheduledMaintenance", "spotInterruption"]
    assert [notice.kind for notice in watcher.reported] == kinds


@pytest.mark.parametrize(
    "body", [b"<html>", b"null", b"[5]", b"[{}]", b'[{"State": "active", "Code": "instance-stop", "NotBefore": 5}]']
)
async def test_malformed_events_are_logged_and_do_not_hide_a_recommendation(service: MetadataServer, body: bytes):
    service.pages[MAINTENANCE] = body
    watcher = Watched(service)
    assert (await watcher.check(), watcher.reported) == ([f"{MAINTENANCE} returned an invalid event list"], [])
    service.advise(AT)
    await watcher.check()
    assert [notice.kind for notice in watcher.reported] == ["rebalanceRecommendation"]


async def test_the_endpoint_variable_overrides_only_the_ec2_address():
    environment = {ENDPOINT_VARIABLE: "http://127.0.0.1:1338/"}
    assert parse_address("ec2", environment) == ("127.0.0.1", 1338)
    assert parse_address("http://127.0.0.2", environment) == ("127.0.0.2", 80)
    with pytest.raises(InvalidSettings) as raised:
        parse_address("ec2", {ENDPOINT_VARIABLE: "127.0.0.1"})
    assert str(raised.value) == f'{ENDPOINT_VARIABLE}: expected http://HOST[:PORT], got "127.0.0.1"'


async def test_the_test_suite_points_ec2_to_loopback():
    assert parse_address("ec2").host == "127.0.0.1"


async def test_a_token_is_reused_until_it_expires(service: MetadataServer):
    watcher = Watched(service)
    await watcher.check()
    await watcher.check()
    service.tokens.clear()
    service.interrupt(AT)
    assert await watcher.check() == []
    poll = [f"GET {SPOT}", f"GET {MAINTENANCE}", f"GET {REBALANCE}"]
    assert service.requests == [f"PUT {TOKEN}", *poll, *poll, f"GET {SPOT}", f"PUT {TOKEN}", f"GET {SPOT}"]
    assert len(watcher.reported) == 1


@pytest.mark.parametrize(
    ("path", "fault", "reason"),
    [
        (TOKEN, "lost", f"request to {TOKEN} failed: RemoteDisconnected"),
        (TOKEN, 403, f"{TOKEN} returned HTTP 403"),
        (TOKEN, 404, f"{TOKEN} returned HTTP 404"),
        (SPOT, "lost", f"request to {SPOT} failed: RemoteDisconnected"),
        (SPOT, 401, f"{SPOT} returned HTTP 401"),
        (SPOT, 500, f"{SPOT} returned HTTP 500"),
        (REBALANCE, 503, f"{REBALANCE} returned HTTP 503"),
    ],
)
async def test_a_failure_is_not_a_notice_and_is_logged_once(
    service: MetadataServer, path: str, fault: int | str, reason: str
):
    service.advise(AT)
    service.faults[path] = fault
    watcher = Watched(service)
    assert ([await watcher.check(), await watcher.check()], watcher.reported) == ([[reason], []], [])
    service.faults.clear()
    await watcher.check()
    assert [notice.kind for notice in watcher.reported] == ["rebalanceRecommendation"]


async def test_a_trickling_response_times_out(service: MetadataServer):
    service.faults[TOKEN] = "trickle"
    watcher = Watched(service, timeout_seconds=0.1)
    assert await watcher.check() == [f"{TOKEN} timed out"]


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"null",
        b"[]",
        b"<html>",
        b"{}",
        b'{"time": 5}',
        b'{"time": "soon"}',
        b'{"time": "2026"}',
        b"[" * 4096,
        b"\xff\xfe",
    ],
)
async def test_a_malformed_body_is_not_a_notice(service: MetadataServer, body: bytes):
    service.pages[SPOT] = body
    watcher = Watched(service)
    assert (await watcher.check(), watcher.reported) == ([f"{SPOT} returned no valid time"], [])


async def test_an_unreachable_service_is_logged_once_and_polled_again():
    with metadata_service() as service:
        watcher = Watched(service)
    assert await watcher.check() == [f"request to {TOKEN} failed: ConnectionRefusedError"]
    assert await watcher.check() == []


@pytest.mark.parametrize(
    "text",
    [
        "EC2",
        "aws",
        "127.0.0.1",
        "https://127.0.0.1",
        "http://",
        "http://a:b",
        "http://a/latest",
        "http://u@a",
        "http://a?b",
    ],
)
async def test_an_invalid_address_is_rejected_with_the_option_name(text: str):
    with pytest.raises(InvalidSettings) as raised:
        parse_address(text)
    assert str(raised.value) == f'--metadata: expected ec2 or http://HOST[:PORT], got "{text}"'
