"""Alert delivery through a real mail server and a real webhook on loopback."""

from __future__ import annotations

import json
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rmctl.controllers.providers.message_delivery import Undelivered, check_address, connect_to_first
from tests.support.elastic_fleet import FIXED
from tests.support.fleet import Fleet, a_fleet
from tests.support.mail_server import Inbox, a_mail_server
from tests.support.waiting import until
from tests.support.web_hook import a_hook

DELIVERY_TIMEOUT_SECONDS = 60.0


@pytest.fixture(scope="module")
def site() -> Iterator[tuple[Fleet, Inbox]]:
    with a_mail_server() as (port, inbox), a_fleet() as fleet:
        config = Path(fleet.directory) / "server.toml"
        config.write_text(f'[mail]\nhost = "127.0.0.1"\nport = {port}\nfrom = "rmctl@example.org"\n')
        fleet.server("--config", str(config))
        yield fleet, inbox


def apply(fleet: Fleet, kind: str, name: str, spec: dict[str, Any]) -> None:
    document = {"apiVersion": "rmctl/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
    result = fleet.rmctl("apply", "-f", "-", stdin=json.dumps(document))
    assert result.code == 0, result.err


def a_bundle() -> dict[str, Any]:
    requirements = {"requiredCapacity": 0.5, "onRuntimeFailure": "avoidSpare"}
    return {
        "pool": "default",
        "jobs": [{"jobName": "main", "command": ["sleep", "1000"], "requirements": requirements}],
    }


def test_a_problem_and_its_resolution_are_reported_by_mail_and_webhook(site: tuple[Fleet, Inbox]) -> None:
    """No node has joined, so the bundle cannot run."""
    fleet, inbox = site
    apply(fleet, "bundle", "site", a_bundle())
    assert fleet.rmctl("wait", "bundle/site", "--for=jsonpath={.status.conditions[0].reason}=NoFit").code == 0
    with a_hook() as (url, calls):
        assert fleet.rmctl("secret", "set", "chat", "hook", stdin=url).code == 0
        receivers = [{"mail": "ops@example.org"}, {"url": {"secret": "chat", "key": "hook"}}]
        apply(fleet, "alert", "ops", {"to": receivers, "after": {"Available": 0}})
        mail, (headers, body) = inbox.next(), calls.get(timeout=DELIVERY_TIMEOUT_SECONDS)
    subject = "rmctl: bundle/site NoCopyRunning"
    assert (mail["To"], mail["From"], mail["Subject"]) == ("ops@example.org", "rmctl@example.org", subject)
    text = mail.get_content().replace("\r\n", "\n")
    assert text.startswith("- bundle/site since ")
    assert mail["Date"].datetime is not None
    cause = fleet.rmctl("get", "job/site/primary/main", "-o", "jsonpath={.status.conditions[0].message}").out.strip()
    hints = "\n  cause: pool/default NoNodes\n  rmctl why bundle/site\n"
    assert text.endswith(f": no replica is fully running; job/site/primary/main: {cause}{hints}")
    assert headers["path"] == "/b%C3%BCro%201?key=%2F"
    assert headers["Idempotency-Key"].endswith("send/2")
    assert body["text"] == f"{subject}\n\n{text.rstrip()}"
    assert [(item["state"], item["resource"], item["condition"]) for item in body["items"]] == [
        ("problem", "bundle/site", "Available")
    ]
    assert fleet.rmctl("wait", "alert/ops").code == 0
    listed = until(lambda: fleet.rmctl("get", "alerts").out, lambda out: "sending to" not in out)
    assert "1 open problem; last message at " in listed
    assert "Problems\n  bundle/site  NoCopyRunning  due " in fleet.rmctl("why", "alert/ops").out
    assert fleet.rmctl("delete", "bundle/site").code == 0
    # Changing the alert bypasses the one-minute interval between messages.
    apply(fleet, "alert", "ops", {"to": receivers[:1], "resolveAfterSeconds": 0})
    assert inbox.next()["Subject"] == "rmctl: resolved: bundle/site Available"


def test_an_undeliverable_message_reports_the_reason(site: tuple[Fleet, Inbox]) -> None:
    fleet, _ = site
    apply(fleet, "alert", "lost", {"to": [{"mail": "nobody@example.org"}]})
    assert fleet.rmctl("wait", "alert/lost", "--for=jsonpath={.status.conditions[0].reason}=Undeliverable").code == 0
    why = fleet.rmctl("why", "alert/lost").out
    assert "cannot deliver to nobody@example.org: the mail server rejected the address: 550 no such mailbox" in why
    assert fleet.rmctl("delete", "alert/lost").code == 0


@pytest.mark.parametrize(
    ("url", "reason"),
    [
        ("ftp://127.0.0.1/", "is not an https URL"),
        ("http://127.0.0.1:port/", "is not an https URL"),
        ("https://0.0.0.0:9/", "are not allowed to connect to 0.0.0.0"),
    ],
)
def test_a_webhook_with_a_disallowed_url_is_not_called(site: tuple[Fleet, Inbox], url: str, reason: str) -> None:
    fleet, _ = site
    assert fleet.rmctl("secret", "set", "odd", "hook", stdin=url).code == 0
    apply(fleet, "alert", "odd", {"to": [{"url": {"secret": "odd", "key": "hook"}}]})
    assert fleet.rmctl("wait", "alert/odd", "--for=jsonpath={.status.conditions[0].reason}=Undeliverable").code == 0
    assert reason in fleet.rmctl("why", "alert/odd").out
    assert fleet.rmctl("delete", "alert/odd").code == 0


@pytest.mark.parametrize(
    ("address", "encrypted", "reason"),
    [("192.0.2.1", False, "requires an https URL"), ("fe80::1", True, "are not allowed to connect to")],
)
def test_remote_addresses_are_validated(address: str, encrypted: bool, reason: str) -> None:
    """Runs without a server, which would connect to these addresses if the check were broken."""
    with pytest.raises(Undelivered, match=reason):
        check_address(address, encrypted=encrypted)


def test_a_webhook_falls_back_to_the_next_address_on_connection_refused() -> None:
    with socket.create_server(("127.0.0.1", 0)) as hook, socket.socket() as closed:
        port = hook.getsockname()[1]
        closed.bind(("127.0.0.2", port))
        with connect_to_first(["127.0.0.2", "127.0.0.1"], port) as connection:
            assert connection.getpeername() == hook.getsockname()


def test_the_manuals_alert_reports_a_lost_node_and_another_project() -> None:
    """Only the delays differ from the manual."""
    with a_fleet() as fleet, a_hook() as (url, calls):
        fleet.server()
        disconnect = {"silentSeconds": 4, "lostSeconds": 5}
        apply(fleet, "pool", "default", {"tiers": [FIXED], "disconnect": disconnect})
        agent = fleet.agent("n1")
        assert fleet.rmctl("secret", "set", "chat", "hook", stdin=url).code == 0
        agent.popen.kill()
        document = {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": "site"}}
        assert fleet.rmctl("wait", "node/n1", "--for=jsonpath={.status.phase}=lost").code == 0
        manifest = json.dumps({**document, "spec": a_bundle()})
        assert fleet.rmctl("apply", "-n", "production", "-f", "-", stdin=manifest).code == 0
        is_down = "--for=condition=Available=False"
        assert fleet.rmctl("wait", "-n", "production", "bundle/site", is_down).code == 0
        spec = {"to": [{"url": {"secret": "chat", "key": "hook"}}], "after": {"Available": 0, "Lost": 0}}
        apply(fleet, "alert", "ops", spec)
        _, body = calls.get(timeout=DELIVERY_TIMEOUT_SECONDS)
        assert {item["resource"] for item in body["items"]} == {"node/n1", "production: bundle/site"}
