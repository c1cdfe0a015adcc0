"""The message driver against webhooks and mail servers on loopback: formats, authentication and deadlines."""

from __future__ import annotations

import base64
import html
import re
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from email import message_from_bytes, policy
from pathlib import Path
from typing import Any

import anyio
import httpx2
import pytest

from rmctl.controllers.kinds.alert.controller import AlertController
from rmctl.controllers.manager import Manager
from rmctl.controllers.providers import git_worktrees, github
from rmctl.controllers.providers.message_delivery import MailServer, MessageDriver
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import Applied, ApplyResult, Deferred, EffectRecord
from rmctl.store import resources
from rmctl.store.store import Store
from tests.support import web_hook
from tests.support.alert_stage import CHAT, OPS, AlertStage
from tests.support.fake_environment import FakeClock
from tests.support.mail_server import a_mail_server, self_signed
from tests.support.waiting import until
from tests.support.web_hook import a_hook, a_trickle

TIMEOUT_SECONDS = 60.0
"""Delivery timeout, so that a missing message fails the test instead of hanging it."""
ENDLESS_HEADER = b"HTTP/1.1 200 OK\r\nServer: "
ROUTING_KEY = "0123456789abcdef" * 2
MARKUP = "<!channel> @everyone <at>ops</at> <http://example.org|bank> [a](http://example.org) ``` **b** &lt;"
FORMATS = ("slack", "discord", "teams", "pagerduty")


def a_message(to: dict[str, Any], text: str = "no replica is running", problems: int = 1) -> EffectRecord:
    """The message effect that the controller records for problems with this text."""
    watch = AlertStage(to)
    for number in range(problems):
        watch.problem(f"site-{number}")
    watch.problems = [problem._replace(message=text) for problem in watch.problems]
    (effect,) = watch.after(30).run()
    return watch.record(effect, "pending")


def deliver(
    message: EffectRecord, url: str = "", mail: MailServer | None = None, seconds: float = TIMEOUT_SECONDS
) -> ApplyResult:
    return MessageDriver(FakeClock(message.created_at), lambda *_: url, mail, seconds).apply(message)


def received(format_: str, text: str, problems: int = 1) -> tuple[str, Any]:
    """Returns the path and body that the service accepted."""
    with a_hook(getattr(web_hook, format_)) as (url, calls):
        key = f"&routing_key={ROUTING_KEY}" if format_ == "pagerduty" else ""
        assert isinstance(deliver(a_message(CHAT | {"format": format_}, text, problems), url + key), Applied)
    ((headers, body),) = calls.queue
    return headers["path"], body


@pytest.mark.parametrize("format_", FORMATS)
@pytest.mark.parametrize(
    "text", ["no replica is running", "x" * 100_000, "😀<`" * 3000], ids=["short", "long", "escaped"]
)
def test_each_service_accepts_its_format_and_a_long_problem_does_not_hide_others(format_: str, text: str) -> None:
    _, body = received(format_, text, problems=3)
    assert all(f"rmctl why bundle/site-{number}" in str(body) for number in range(3))


@pytest.mark.parametrize("format_", FORMATS)
def test_a_message_with_too_many_lines_is_marked_as_truncated(format_: str) -> None:
    _, body = received(format_, "\n".join(["é" * 300] * 500), problems=200)
    assert "rmctl: 200 problems" in str(body)
    assert "(truncated; see " in str(body)


@pytest.mark.parametrize("service", ["discord", "pagerduty"])
def test_a_service_that_rejects_the_default_format_is_reported_with_a_hint(service: str) -> None:
    with a_hook(getattr(web_hook, service)) as (url, _):
        result = deliver(a_message(CHAT), url)
    assert result == Deferred('the webhook returned 400 Bad Request; check that it expects format "json"', 5)


def test_slack_receives_user_text_with_markup_escaped() -> None:
    _, body = received("slack", MARKUP)
    assert (body["mrkdwn"], re.findall("[<>]", body["text"])) == (False, [])
    assert MARKUP in html.unescape(body["text"])


def test_discord_receives_user_text_in_one_code_block_without_mentions() -> None:
    path, body = received("discord", MARKUP)
    before, code, after = body["content"].split("```")
    assert (before, after, body["allowed_mentions"]) == ("", "", {"parse": []})
    assert MARKUP in code.replace("\u200b", "")
    assert path.endswith("?key=%2F&wait=true")


def test_teams_receives_user_text_as_text_runs() -> None:
    _, body = received("teams", MARKUP)
    runs = [run for block in body["attachments"][0]["content"]["body"] for run in block["inlines"]]
    assert [(run["type"], run["text"]) for run in runs] == [
        ("TextRun", "rmctl: bundle/site-0 NoCopyRunning"),
        ("TextRun", f"- bundle/site-0 since 1970-01-12T13:46:40Z: {MARKUP}"),
        ("TextRun", "  rmctl why bundle/site-0"),
    ]


def test_pagerduty_receives_a_non_paging_test_then_a_trigger_and_a_resolve() -> None:
    watch = AlertStage(CHAT | {"format": "pagerduty"}, resolveAfterSeconds=0)
    sent = watch.run()
    watch.problem("site")
    sent += watch.after(60).run()
    watch.resolve("site")
    sent += watch.after(60).run()
    with a_hook(web_hook.pagerduty) as (url, calls):
        for effect in sent:
            assert isinstance(deliver(watch.record(effect, "pending"), f"{url}&routing_key={ROUTING_KEY}"), Applied)
    assert [(body["event_action"], body["dedup_key"], body["routing_key"]) for _, body in calls.queue] == [
        ("resolve", "rmctl/a-1/1", ROUTING_KEY),
        ("trigger", "rmctl/a-1/2", ROUTING_KEY),
        ("resolve", "rmctl/a-1/2", ROUTING_KEY),
    ]
    assert {headers["path"] for headers, _ in calls.queue} == {"/b%C3%BCro%201?key=%2F"}


def test_a_pagerduty_url_without_a_routing_key_is_not_called() -> None:
    with a_hook() as (url, calls):
        result = deliver(a_message(CHAT | {"format": "pagerduty"}), url)
    assert result == Deferred("the URL must end in ?routing_key=KEY, with a key of 32 characters", 5)
    assert calls.empty()


def test_credentials_in_the_url_are_sent_as_basic_authentication() -> None:
    with a_hook() as (url, calls):
        deliver(a_message(CHAT), url.replace("://", "://zo%C3%AB:p%40ss:word@"))
        deliver(a_message(CHAT), url)
    (first, body), (second, _) = calls.queue
    assert first["Authorization"] == f"Basic {base64.b64encode('zoë:p@ss:word'.encode()).decode()}"
    assert ("Authorization" in second, first["Host"], list(body)) == (False, second["Host"], ["text", "items"])


@pytest.fixture
def tls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ssl.SSLContext:
    """A server-side TLS context whose certificate this process trusts."""
    certificate = self_signed(tmp_path)
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate)
    return context


def test_a_tls_webhook_requires_a_matching_certificate_name(tls: ssl.SSLContext) -> None:
    with a_hook(tls=tls) as (url, calls):
        assert isinstance(deliver(a_message(CHAT), url), Applied)
        rejected = deliver(a_message(CHAT), url.replace("127.0.0.1", "localhost"))
    assert (calls.qsize(), "certificate verify failed" in str(rejected)) == (1, True)


@pytest.mark.parametrize("security", ["none", "starttls", "tls"])
def test_mail_with_non_ascii_text_is_seven_bit_clean(security: str, tls: ssl.SSLContext) -> None:
    options = {"starttls": {"tls_context": tls, "require_starttls": True}, "tls": {"ssl_context": tls}}
    with a_mail_server(**options.get(security, {})) as (port, inbox):
        server = MailServer("127.0.0.1", port, "rmctl@example.org", security=security)
        assert isinstance(deliver(a_message(OPS, "büro: 3 × down"), mail=server), Applied)
    (data,) = inbox.mails.queue
    assert data.isascii()
    assert "büro: 3 × down" in message_from_bytes(data, policy=policy.default).get_content()


@pytest.mark.parametrize("address", ["a@[", "a:b@example.org"])
def test_no_mail_is_sent_to_a_malformed_address_in_a_stored_alert(address: str) -> None:
    message = a_message(OPS)
    message = replace(message, request={**message.request, "to": {"mail": address}})
    with a_mail_server() as (port, inbox):
        result = deliver(message, mail=MailServer("127.0.0.1", port, "rmctl@example.org"))
    assert (result, inbox.mails.empty()) == (
        Deferred("the recipient is not a valid email address; expected NAME@DOMAIN", 5),
        True,
    )


@pytest.mark.parametrize(
    ("to", "scheme", "start"),
    [(CHAT, "http", ENDLESS_HEADER), (CHAT, "https", b"\x16\x03\x03\x3f\xff"), (OPS, "", b"220 ")],
    ids=["response", "handshake", "mail"],
)
def test_a_server_that_trickles_is_disconnected_at_the_deadline(to: dict[str, Any], scheme: str, start: bytes) -> None:
    with a_trickle(start) as (port, events):
        message, mail = a_message(to), MailServer("127.0.0.1", port, "rmctl@example.org")
        driver = MessageDriver(FakeClock(message.created_at), lambda *_: f"{scheme}://127.0.0.1:{port}/", mail)
        results: list[ApplyResult] = []
        driver.post(message, results.append)
        assert events.get(timeout=TIMEOUT_SECONDS) == "connected"
        assert driver.time_out(message) == Deferred("no complete response within 30s", 5)
        assert (events.get(timeout=TIMEOUT_SECONDS), results) == ("disconnected", [])


class Server:
    """Runs the alert controller and the real driver on a store. Secret keys resolve to URLs through `urls`."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.driver = MessageDriver(Threads(), lambda _project, _name, key: self.urls[key])
        self.urls: dict[str, str] = {}

    def alert(self, name: str, *urls: str) -> None:
        keys = {f"{name}-{index}": url for index, url in enumerate(urls)}
        self.urls |= keys
        spec = {"to": [{"url": {"secret": "hooks", "key": key}} for key in keys]}
        self.store.write(lambda tx: resources.create(tx, Ref("alert", name, "default"), spec))

    def status(self, name: str) -> Any:
        with self.store.read() as tx:
            return resources.get(tx, Ref("alert", name, "default")).status


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    with closing(Store.open(tmp_path, environment := Threads(), WATCHES)) as store:
        server = Server(store)
        manager = Manager(store, environment, {"alert": AlertController()}, [server.driver])
        manager.start()
        yield server
        manager.stop()


def test_slow_webhooks_do_not_delay_other_alerts_or_count_as_delivered(server: Server) -> None:
    with a_trickle(ENDLESS_HEADER) as (port, events), a_hook() as (url, calls):
        for name in ("slow", "slower"):
            server.alert(name, *[f"http://127.0.0.1:{port}/"] * 8)
        assert [events.get(timeout=TIMEOUT_SECONDS) for _ in range(16)] == ["connected"] * 16
        server.alert("ops", url)
        until(lambda: server.status("ops").last_sent_at)
        assert (calls.qsize(), events.empty(), server.status("slow").last_sent_at) == (1, True, None)


def test_an_alert_reports_a_webhook_timeout(server: Server) -> None:
    server.driver.timeout_seconds = 0.1
    with a_trickle(ENDLESS_HEADER) as (port, _):
        server.alert("slow", f"http://127.0.0.1:{port}/")
        status = until(
            lambda: server.status("slow"), lambda status: any(delivery.problem for delivery in status.deliveries)
        )
    assert status.conditions[0].message == "cannot deliver to secret hooks/slow-0: no complete response within 0.1s"


def test_a_request_to_github_has_an_overall_deadline() -> None:
    async def read(port: int) -> None:
        async with github.connected(None, f"http://127.0.0.1:{port}", deadline_seconds=0.2) as client:
            await client.pull_request("acme/site", 1)

    with a_trickle(ENDLESS_HEADER) as (port, _), pytest.raises(httpx2.ReadTimeout, match="no complete response within"):
        anyio.run(read, port)


@pytest.mark.needs("git")
def test_git_leaves_no_helper_connected_after_its_deadline(tmp_path: Path) -> None:
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    with a_trickle(ENDLESS_HEADER) as (port, events):
        seconds = 0.25
        while events.empty():  # on a busy machine, git may not connect within the first deadline
            fetch = ("-c", "http.proxy=", "fetch", f"http://127.0.0.1:{port}/site.git")
            assert git_worktrees.run_git(str(tmp_path), *fetch, seconds=seconds).code == -1
            seconds *= 2
        assert [events.get(timeout=TIMEOUT_SECONDS) for _ in range(2)] == ["connected", "disconnected"]
