"""Views for a project-scoped token, which must not reveal other projects or suggest forbidden actions."""

from __future__ import annotations

import html
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx2
import pytest

from rmctl.api.http.explain.visibility import for_limited_caller, visible_row
from rmctl.api.http.presenters.report import Advice, Report, Section
from rmctl.api.http.services import Caller
from rmctl.cli.main import main
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.drain import DrainedJob
from rmctl.resources.names import Ref
from rmctl.resources.permitted_commands import permitted_step
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from tests.support.builders import a_job_spec, a_pool
from tests.support.cli_runs import CliResult
from tests.support.http_serving import API, ApiServer, a_document, serving

TOKENS = {"limited": Caller("ana", "operator", frozenset({"shop"})), "full": Caller("ben")}
REASON = "the vault leaks"
PROGRESS = "0 of 17 jobs moved off n1"
SHOP = f"{API}/namespaces/shop"


def with_status(tx: Tx, resource: Any, **fields: Any) -> None:
    status = resource.status.model_copy(update={"observed_generation": 1, **fields})
    resources.replace_status(tx, resource, status)


def fill(tx: Tx) -> None:
    """Create a silent, draining node with the jobs `moving` and `stuck` from `shop`, and one job from `bank`."""
    with_status(tx, resources.create(tx, Ref("node", "n1"), {"pool": "local"}), phase="silent", jobs=("a", "b", "c"))
    for project, name in (("shop", "moving"), ("shop", "stuck"), ("bank", "vault")):
        bundle = resources.create(tx, Ref("bundle", name, project), a_document()["spec"], finalizers=("rmctl/jobs",))
        ref = Ref("job", f"{name}.primary.web", project)
        job = resources.create(tx, ref, a_job_spec(bundle=name), owner=bundle.uid)
        with_status(tx, job, node="n1", phase="running", migration="m1" if name == "moving" else None)
    migration = resources.create(tx, Ref("migration", "m1", "shop"), {"job": "moving/primary/web"})
    with_status(tx, migration, source_node="n1")
    with_status(
        tx,
        resources.create(tx, Ref("drain", "n1"), {"node": "n1", "reason": REASON}),
        conditions=(condition("Ready", False, "Terminating", PROGRESS),),
        jobs=(DrainedJob(job_id="stuck/primary/web", project="shop", status="stuck", reason="fits nowhere"),),
    )
    resources.request_deletion(tx, resources.get(tx, Ref("bundle", "stuck", "shop")))


@pytest.fixture(scope="module")
def served() -> Iterator[ApiServer]:
    with serving(tokens=TOKENS) as server:
        server.put_pool()
        server.store.write(fill)
        yield server


@pytest.fixture(scope="module")
def ana(served: ApiServer) -> Iterator[httpx2.Client]:
    headers = {"Authorization": "Bearer limited", "Accept": "text/html"}
    with httpx2.Client(base_url=f"http://127.0.0.1:{served.port}", headers=headers) as client:
        yield client


@pytest.fixture
def rmctl(
    served: ApiServer, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> Callable[..., CliResult]:
    monkeypatch.setenv("RMCTL_CONFIG", str(tmp_path / "no-contexts.toml"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))

    def run(token: str, *args: str) -> CliResult:
        monkeypatch.setenv("RMCTL_TOKEN", token)
        return CliResult(
            main(["--server", f"http://127.0.0.1:{served.port}", "-n", "shop", *args]), *capsys.readouterr()
        )

    return run


@pytest.mark.parametrize(
    "path",
    [
        f"{SHOP}/jobs/moving.primary.web/why",
        f"{SHOP}/migrations/m1/why",
        "/ui/job/moving.primary.web?project=shop",
        "/ui/migration/m1?project=shop",
    ],
)
def test_a_drain_is_named_without_its_reason_and_progress(served, ana, path):
    def mentions(text: str) -> list[bool]:
        return [part in text for part in ("drain/n1", REASON, PROGRESS)]

    assert mentions(served.client.get(path).text) == [True, True, True]
    assert mentions(ana.get(path).text) == [True, False, False]


def test_why_shows_the_jobs_own_drain_entry_and_suggests_only_permitted_commands(ana):
    report = ana.get(f"{SHOP}/jobs/stuck.primary.web/why").json()
    assert report["sections"][0]["rows"] == [["drain/n1", "stuck", "fits nowhere"]]
    assert report["next"] == [
        "rmctl describe node/n1",
        "ask a fleet administrator to run rmctl node lost n1   # if it will not come back",
    ]


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("rmctl why node/n1", "rmctl describe node/n1"),
        ("rmctl get node/n1 -w", "{}"),
        ("rmctl restart node/primary/web", "{}"),
        ("rmctl edit bundle/web", "{}"),
        ("rmctl edit pool/local", "ask a fleet administrator to run {}"),
        ("rmctl get drain/n1 -w", "ask a fleet administrator to run {}"),
        ("rmctl node join NAME --pool local", "ask a fleet administrator to run {}"),
        ("rmctl resume server", "ask a fleet administrator to run {}"),
    ],
)
def test_commands_in_steps_and_suggestions_are_adapted_but_not_in_job_output(command, expected):
    expected = expected.format(command)
    assert permitted_step(command) == expected
    assert visible_row(Advice("1. it had a node", command)) == f"1. it had a node: {expected}"
    output = Section("output", "Last output", (f"usage: {command}",), is_output=True)
    assert for_limited_caller(Report(Ref("job", "j"), "", (), (), (), (output,), (), ()), None).sections == (output,)


def test_no_page_links_to_a_forbidden_page(ana):
    pending, statuses = {"/ui", "/ui/fleet"}, {}
    while pending:
        path = pending.pop()
        page = ana.get(path)
        statuses[path] = page.status_code
        links = {html.unescape(href) for href in re.findall(r'<a [^>]*href="(/ui[^"]*)"', page.text)}
        assert "/ui/fleet" not in links
        pending |= {link for link in links if not re.search("[?&](sort|state)=", link)} - statuses.keys()
    assert "/ui/job/moving.primary.web?project=shop" in statuses
    assert [path for path, status in statuses.items() if status == 403] == ["/ui/fleet"]


def test_top_counts_only_jobs_in_the_tokens_projects(rmctl):
    own, everything = (rmctl(token, "top", "--no-headers") for token in ("limited", "full"))
    assert (own.out.split()[-1], everything.out.split()[-1], everything.err) == ("2", "3", "")
    assert own.err.startswith("JOBS counts only the jobs in your projects")


def test_top_projects_does_not_call_a_pool_idle_whose_other_users_it_hides(served, rmctl):
    assert rmctl("limited", "top", "projects").err == "no pool has `queue`\n"
    served.store.write(lambda tx: resources.create(tx, Ref("pool", "queued"), a_pool(queue={})))
    assert rmctl("limited", "top", "projects").err.endswith("; other projects are not shown\n")
    assert rmctl("limited", "top", "projects", "--since", "7d").err.startswith("no usage of pools with `queue` since")


def test_describe_suggests_no_node_commands(rmctl):
    own, everything = (rmctl(token, "describe", "node/n1") for token in ("limited", "full"))
    assert (own.code, "Next:" in own.out, "Next:" in everything.out) == (0, False, True)
    assert "Pool     local" in own.out


def test_applying_a_bundle_whose_deletion_is_blocked_returns_the_cause_and_a_hint(served, ana):
    body = {"documents": [a_document(name="stuck", project="shop")]}
    command = "rmctl node lost n1   # if it will not come back"
    for client, hint in ((served.client, command), (ana, f"ask a fleet administrator to run {command}")):
        status = client.post(f"{API}/batch", json=body).json()
        assert status["message"].endswith(": job/stuck/primary/web cannot be stopped while node n1 is not responding")
        assert (status["code"], status["details"]["hint"]) == (409, hint)


def test_only_an_unlimited_token_may_ask_about_losses(rmctl: Callable[..., CliResult], ana: httpx2.Client) -> None:
    result = rmctl("limited", "plan", "--lose", "node/n1")
    assert (result.code != 0, "plan the loss of nodes" in result.err) == (True, True), result
    assert ana.get(f"{API}/survival").status_code == 403
    assert ana.post(f"{API}/plan?improve=default").status_code == 403
