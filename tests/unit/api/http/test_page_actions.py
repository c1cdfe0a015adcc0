"""The guard of the pages' actions: each is asked first, and done once, for one reader and one state."""

from __future__ import annotations

import re
import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import httpx
import pytest

from rmctl.api.http.pages import session
from rmctl.api.http.pages.forms import VALID_SECONDS, Forms, Purpose
from rmctl.api.http.pages.session import ACTING_SECONDS
from rmctl.api.http.services import Caller
from rmctl.resources.names import Ref
from rmctl.store import events, resources
from rmctl.store.auth import api_tokens
from tests.support.builders import a_job_spec
from tests.support.http_serving import API, Served, a_document, serving

TOKEN = re.compile(r'name="token" value="([^"]+)"')
PAGE = "/ui/bundle/ch-1/restart"
SPENT = "Nothing was done: "


@pytest.fixture
def served() -> Iterator[Served]:
    people = {"of-an-operator": Caller("ben", "operator"), "of-a-viewer": Caller("eve", "viewer")}
    with serving(tokens=people) as found:
        found.put_pool()
        assert found.apply(a_document(), a_document(name="ch-2")).is_success
        yield found


@contextmanager
def browse(served: Served, user: str = "of-an-operator", **wish: Any) -> Iterator[httpx.Client]:
    """A browser with a session of its own."""
    base = f"http://127.0.0.1:{served.port}"
    issued = httpx.post(f"{base}{API}/tokens/pages", json=wish, headers={"Authorization": f"Bearer {user}"})
    with httpx.Client(base_url=base, headers={"Accept": "text/html", "Origin": base}) as client:
        assert client.get(f"/ui?token={issued.json()['token']}").status_code == 303
        yield client


def restarted(served: Served, name: str = "ch-1") -> bool:
    return "restartedAt" in served.get(f"bundles/{name}")["spec"]


def test_an_action_is_done_once_and_audited_like_the_command(served):
    with browse(served, act=True) as ben:
        asked = ben.get(PAGE)
        assert (asked.headers["referrer-policy"], "content-encoding" in asked.headers) == ("same-origin", False)
        form = {"token": TOKEN.findall(asked.text)[0]}
        done = ben.post(PAGE, data=form)
        assert (done.status_code, restarted(served)) == (303, True)
        assert "bundle/ch-1 is being restarted." in ben.get(done.headers["location"]).text
        again = ben.post(PAGE, data=form)
        assert (again.status_code, SPENT in again.text) == (409, True)
    with served.store.read() as tx:
        told = [event.message for event in events.list_for(tx, Ref("bundle", "ch-1", "default"))]
    assert told.count("ben applied generation 2") == 1


def test_forms_of_others_are_refused_and_change_nothing(served):
    with browse(served, act=True) as ben, browse(served, act=True) as other:
        mine = {"token": TOKEN.findall(ben.get(PAGE).text)[0]}
        elsewhere = {"token": TOKEN.findall(ben.get("/ui/bundle/ch-2/restart").text)[0]}
        attempts = [
            ben.post(PAGE, data={"reason": "x"}),
            ben.post(PAGE, data={"token": "9999999999.1.x"}),
            ben.post(PAGE, data=elsewhere),
            other.post(PAGE, data=mine),
            ben.post("/ui/bundle/ch-1/pause", data={**mine, "reason": "x"}),
        ]
        assert [(answer.status_code, SPENT in answer.text) for answer in attempts] == [(409, True)] * 5
        strangers = [
            ben.post(PAGE, data=mine, headers={"Origin": "http://elsewhere.invalid"}),
            ben.post(PAGE, data=mine, headers={"Origin": "null"}),
            ben.post(PAGE, data=mine, headers={"Sec-Fetch-Site": "cross-site"}),
            httpx.post(str(ben.base_url.join(PAGE)), data=mine, cookies=dict(ben.cookies)),
        ]
        assert [answer.status_code for answer in strangers] == [403] * 4
        assert ben.post(PAGE, json=mine).status_code == 415
    assert (restarted(served), restarted(served, "ch-2")) == (False, False)


def test_a_question_is_asked_again_after_a_change(served):
    with browse(served, act=True) as ben:
        form = {"token": TOKEN.findall(ben.get(PAGE).text)[0]}
        assert served.patch("bundles/ch-1", {"metadata": {"labels": {"new": "1"}}}).is_success
        refused = ben.post(PAGE, data=form)
        assert (refused.status_code, "it has changed since the question" in refused.text) == (409, True)
        assert ben.post(PAGE, data={"token": TOKEN.findall(refused.text)[0]}).status_code == 303


@pytest.mark.parametrize(("user", "act"), [("of-an-operator", False), ("of-a-viewer", True)])
def test_readers_are_offered_no_action_and_may_do_none(served, user, act):
    with browse(served, user, act=act) as reader:
        assert "/restart" not in reader.get("/ui/bundle/ch-1").text
        refused = reader.get(PAGE)
        assert (refused.status_code, "<code>rmctl open --act</code>" in refused.text) == (403, True)
        assert reader.post(PAGE, data={"token": "1.1.x"}).status_code == 403
    assert not restarted(served)


def test_a_session_acts_for_an_hour_and_then_reads(served):
    def callers(tx: Any) -> tuple[str, ...]:
        api_tokens.issue(tx, "one", "acting-page", "ben", "operator", ttl=60)
        assert session.start_session(tx, "one", "secret") == Caller("ben", "operator")
        later = SimpleNamespace(execute=tx.execute, now=tx.now + ACTING_SECONDS)
        found = session.find_caller(tx, "secret"), session.find_caller(later, "secret")
        return tuple(caller.role for caller in found if caller)

    assert served.store.write(callers) == ("operator", "viewer")


def test_many_jobs_end_only_after_their_bundle_is_typed(served):
    with browse(served, act=True) as ben:

        def grow(tx: Any) -> None:
            owner = resources.get(tx, Ref("bundle", "ch-1", "default"))
            for number in range(10):
                ref = Ref("job", f"ch-1.primary.j{number}", "default")
                resources.create(tx, ref, a_job_spec(f"j{number}", bundle="ch-1"), owner=owner.uid)

        served.store.write(grow)
        asked = ben.get("/ui/bundle/ch-1/delete").text
        assert "10 jobs end with it." in asked
        refused = ben.post("/ui/bundle/ch-1/delete", data={"token": TOKEN.findall(asked)[0], "name": "ch-2"})
        assert (refused.status_code, "expected ch-1" in refused.text) == (409, True)
        form = {"token": TOKEN.findall(refused.text)[0], "name": "ch-1"}
        assert ben.post("/ui/bundle/ch-1/delete", data=form).status_code == 303
    assert "deletionTimestamp" in served.get("bundles/ch-1")["metadata"]


@pytest.mark.anyio
async def test_a_token_works_once_on_any_server_and_ends_after_ten_minutes(served):
    one, other = (Forms(served.app.state.threads, secrets.token_urlsafe) for _ in range(2))
    purpose, now = Purpose("ben", "/ui/x", "uid", "1"), float(int(time.time()))
    token = await one.issue(purpose, now)
    assert await other.spend(token, purpose, now + VALID_SECONDS) == "the question is older than 10 minutes"
    assert await other.spend(token, purpose, now - 1 + VALID_SECONDS) == ""
    for forms in (one, other):
        assert await forms.spend(token, purpose, now - 1 + VALID_SECONDS) == "this form has been sent already"


@pytest.mark.anyio
async def test_the_result_of_an_action_shows_on_any_server_but_only_to_its_reader(served):
    one, other = (Forms(served.app.state.threads, secrets.token_urlsafe) for _ in range(2))
    sealed = await one.seal_message("ben", "bundle/ch-1 is being restarted.")
    opened = [await other.open_message(*asked) for asked in (("ben", sealed), ("eve", sealed), ("ben", f"A{sealed}"))]
    assert opened == ["bundle/ch-1 is being restarted.", "", ""]


@pytest.mark.parametrize("foreign", ['prefs={"a":1,"b":"c"}', "flag", 'open="quote', "a b=c; =d"])
def test_a_cookie_of_another_program_does_not_lock_the_reader_out(served, foreign):
    with browse(served) as ben:
        ((name, secret),) = ben.cookies.items()
        assert ben.get("/ui", headers={"Cookie": f"{foreign}; {name}={secret}; {foreign}"}).status_code == 200
