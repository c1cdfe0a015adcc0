"""Web UI actions require a single-use confirmation that is bound to one user and one resource state."""

from __future__ import annotations

import re
import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import httpx2
import pytest

from rmctl.api.http.pages import session
from rmctl.api.http.pages.forms import TOKEN_TTL_SECONDS, FormSigner, TokenBinding
from rmctl.api.http.pages.session import ACTING_SECONDS
from rmctl.api.http.services import Caller
from rmctl.resources.names import Ref
from rmctl.store import events, resources
from rmctl.store.auth import api_tokens
from tests.support.builders import a_job_spec
from tests.support.http_serving import API, ApiServer, a_document, serving

TOKEN = re.compile(r'name="token" value="([^"]+)"')
PAGE = "/ui/bundle/ch-1/restart"
NOT_PERFORMED = "Nothing was done: "


@pytest.fixture
def served() -> Iterator[ApiServer]:
    callers = {"of-an-operator": Caller("ben", "operator"), "of-a-viewer": Caller("eve", "viewer")}
    with serving(tokens=callers) as server:
        server.put_pool()
        assert server.apply(a_document(), a_document(name="ch-2")).is_success
        yield server


@contextmanager
def browse(served: ApiServer, user: str = "of-an-operator", **options: Any) -> Iterator[httpx2.Client]:
    """A browser with its own session."""
    base = f"http://127.0.0.1:{served.port}"
    issued = httpx2.post(f"{base}{API}/tokens/pages", json=options, headers={"Authorization": f"Bearer {user}"})
    with httpx2.Client(base_url=base, headers={"Accept": "text/html", "Origin": base}) as client:
        assert client.get(f"/ui?token={issued.json()['token']}").status_code == 303
        yield client


def restarted(served: ApiServer, name: str = "ch-1") -> bool:
    return "restartedAt" in served.get(f"bundles/{name}")["spec"]


def test_an_action_runs_once_and_is_audited_like_the_cli_command(served):
    with browse(served, act=True) as ben:
        confirmation = ben.get(PAGE)
        assert (confirmation.headers["referrer-policy"], "content-encoding" in confirmation.headers) == (
            "same-origin",
            False,
        )
        form = {"token": TOKEN.findall(confirmation.text)[0]}
        done = ben.post(PAGE, data=form)
        assert (done.status_code, restarted(served)) == (303, True)
        assert "bundle/ch-1 is being restarted." in ben.get(done.headers["location"]).text
        again = ben.post(PAGE, data=form)
        assert (again.status_code, NOT_PERFORMED in again.text) == (409, True)
    with served.store.read() as tx:
        messages = [event.message for event in events.list_for(tx, Ref("bundle", "ch-1", "default"))]
    assert messages.count("ben applied generation 2") == 1


def test_forged_and_cross_origin_forms_are_rejected_without_effect(served):
    with browse(served, act=True) as ben, browse(served, act=True) as other:
        own_form = {"token": TOKEN.findall(ben.get(PAGE).text)[0]}
        other_form = {"token": TOKEN.findall(ben.get("/ui/bundle/ch-2/restart").text)[0]}
        attempts = [
            ben.post(PAGE, data={"reason": "x"}),
            ben.post(PAGE, data={"token": "9999999999.1.x"}),
            ben.post(PAGE, data=other_form),
            other.post(PAGE, data=own_form),
            ben.post("/ui/bundle/ch-1/pause", data={**own_form, "reason": "x"}),
        ]
        assert [(response.status_code, NOT_PERFORMED in response.text) for response in attempts] == [(409, True)] * 5
        cross_origin = [
            ben.post(PAGE, data=own_form, headers={"Origin": "http://elsewhere.invalid"}),
            ben.post(PAGE, data=own_form, headers={"Origin": "null"}),
            ben.post(PAGE, data=own_form, headers={"Sec-Fetch-Site": "cross-site"}),
            httpx2.post(str(ben.base_url.join(PAGE)), data=own_form, cookies=dict(ben.cookies)),
        ]
        assert [response.status_code for response in cross_origin] == [403] * 4
        assert ben.post(PAGE, json=own_form).status_code == 415
    assert (restarted(served), restarted(served, "ch-2")) == (False, False)


def test_confirmation_is_required_again_after_the_resource_changes(served):
    with browse(served, act=True) as ben:
        form = {"token": TOKEN.findall(ben.get(PAGE).text)[0]}
        assert served.patch("bundles/ch-1", {"metadata": {"labels": {"new": "1"}}}).is_success
        rejected = ben.post(PAGE, data=form)
        assert (rejected.status_code, "the resource has changed since this form was loaded" in rejected.text) == (
            409,
            True,
        )
        assert ben.post(PAGE, data={"token": TOKEN.findall(rejected.text)[0]}).status_code == 303


@pytest.mark.parametrize(("user", "act"), [("of-an-operator", False), ("of-a-viewer", True)])
def test_read_only_sessions_can_neither_see_nor_run_actions(served, user, act):
    with browse(served, user, act=act) as reader:
        assert "/restart" not in reader.get("/ui/bundle/ch-1").text
        rejected = reader.get(PAGE)
        assert (rejected.status_code, "<code>rmctl open --act</code>" in rejected.text) == (403, True)
        assert reader.post(PAGE, data={"token": "1.1.x"}).status_code == 403
    assert not restarted(served)


def test_a_session_becomes_read_only_after_an_hour(served):
    def callers(tx: Any) -> tuple[str, ...]:
        api_tokens.issue(tx, "one", "acting-page", "ben", "operator", ttl=60)
        assert session.start_session(tx, "one", "secret") == Caller("ben", "operator")
        later = SimpleNamespace(execute=tx.execute, now=tx.now + ACTING_SECONDS)
        resolved = session.find_caller(tx, "secret"), session.find_caller(later, "secret")
        return tuple(caller.role for caller in resolved if caller)

    assert served.store.write(callers) == ("operator", "viewer")


def test_deleting_a_large_bundle_requires_typing_its_name(served):
    with browse(served, act=True) as ben:

        def grow(tx: Any) -> None:
            owner = resources.get(tx, Ref("bundle", "ch-1", "default"))
            for number in range(10):
                ref = Ref("job", f"ch-1.primary.j{number}", "default")
                resources.create(tx, ref, a_job_spec(f"j{number}", bundle="ch-1"), owner=owner.uid)

        served.store.write(grow)
        confirmation = ben.get("/ui/bundle/ch-1/delete").text
        assert "10 jobs will also be deleted." in confirmation
        rejected = ben.post("/ui/bundle/ch-1/delete", data={"token": TOKEN.findall(confirmation)[0], "name": "ch-2"})
        assert (rejected.status_code, "expected ch-1" in rejected.text) == (409, True)
        form = {"token": TOKEN.findall(rejected.text)[0], "name": "ch-1"}
        assert ben.post("/ui/bundle/ch-1/delete", data=form).status_code == 303
    assert "deletionTimestamp" in served.get("bundles/ch-1")["metadata"]


@pytest.mark.anyio
async def test_a_form_token_is_single_use_across_servers_and_expires_after_ten_minutes(served):
    first, second = (FormSigner(served.app.state.threads, secrets.token_urlsafe) for _ in range(2))
    purpose, now = TokenBinding("ben", "/ui/x", "1"), float(int(time.time()))
    token = await first.issue(purpose, now)
    assert await second.consume(token, purpose, now + TOKEN_TTL_SECONDS) == "this form expired after 10 minutes"
    assert await second.consume(token, purpose, now - 1 + TOKEN_TTL_SECONDS) is None
    for forms in (first, second):
        assert (
            await forms.consume(token, purpose, now - 1 + TOKEN_TTL_SECONDS) == "this form has already been submitted"
        )


@pytest.mark.anyio
async def test_an_action_result_is_shown_on_any_server_but_only_to_its_user(served):
    first, second = (FormSigner(served.app.state.threads, secrets.token_urlsafe) for _ in range(2))
    sealed = await first.seal_message("ben", "bundle/ch-1 is being restarted.")
    opened = [await second.open_message(*args) for args in (("ben", sealed), ("eve", sealed), ("ben", f"A{sealed}"))]
    assert opened == ["bundle/ch-1 is being restarted.", "", ""]


@pytest.mark.parametrize("foreign", ['prefs={"a":1,"b":"c"}', "flag", 'open="quote', "a b=c; =d"])
def test_another_applications_cookie_does_not_break_the_session(served, foreign):
    with browse(served) as ben:
        ((name, secret),) = ben.cookies.items()
        assert ben.get("/ui", headers={"Cookie": f"{foreign}; {name}={secret}; {foreign}"}).status_code == 200
