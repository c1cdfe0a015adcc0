"""Owners under real servers and an agent. On PostgreSQL, the commands alternate between two servers."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import httpx2
import pytest

from rmctl.testing import Trial
from tests.support.fleet import COMMAND
from tests.support.owners import APP_FILE
from tests.support.waiting import until
from tests.support.workflow_site import a_site

OLD_RECIPE = Path(__file__).parents[2] / "data" / "greeting-0.5.0.txt"
"""The manual's owner before there was `ctx.own`. It runs the CLI in a subprocess."""
NOTE = """
from rmctl import Spec, condition_true, resource_manager

class NoteSpec(Spec):
    path: str
    text: str

@resource_manager("note", spec=NoteSpec)
def reconcile(ctx, note):
    return ctx.settled(conditions=[condition_true("Ready", "Fine")])
"""
TWO_SERVERS = pytest.param("postgres", marks=[pytest.mark.night, pytest.mark.needs("postgres")])


@pytest.fixture(scope="module", params=["store", TWO_SERVERS])
def site(request):
    with a_site(request.param) as site:
        shared = site.project / "config" / "rmctl" / "resource-managers"
        shared.mkdir(parents=True)
        (shared / "app.resource_manager.py").write_text(APP_FILE)
        site.define("note", NOTE)
        site.define("greeting", OLD_RECIPE.read_text())
        site.fleets[0].agent("one", "--engine=none", "--no-gpus")
        yield site


def bundle(*command, **fields):
    return {"jobs": [{"jobName": "j", "command": list(command or ("sleep", "3000"))}], **fields}


def send(site, name, own, *words, **metadata):
    manifest = {"apiVersion": "rmctl/v1", "kind": "app", "metadata": {"name": name, **metadata}, "spec": {"own": own}}
    return site.fleets[-1].rmctl(*words, "-f", "-", stdin=json.dumps(manifest))


def fetch(site, path):
    transport = httpx2.HTTPTransport(uds=str(site.project / "rmctl.sock"), verify=False)
    with httpx2.Client(transport=transport, timeout=60) as client:
        return client.get(f"http://localhost{path}", headers={"Accept": "text/html"} if path.startswith("/ui") else {})


def get(site, path):
    return fetch(site, f"/apis/rmctl/v1/namespaces/default/{path}").json()


def await_message(site, name, text):
    until(lambda: get(site, f"apps/{name}")["status"]["conditions"], lambda seen: seen and text in seen[0]["message"])


@pytest.mark.night
def test_an_automatic_undo_holds(site):
    update = {"onFailure": "undo", "minReadySeconds": 2}
    site.apply("app", "undone", "--wait", own={"bundle/undone": bundle(update=update)})
    assert send(site, "undone", {"bundle/undone": bundle("false", update=update)}, "apply", "--wait").code == 8
    await_message(site, "undone", "bundle/undone was rolled back from generation 2")
    site.rmctl("wait", "bundle/undone")
    why = site.rmctl("why", "app/undone")
    assert "rmctl history bundle/undone" in why
    assert "rmctl undo" not in why
    assert get(site, "bundles/undone")["metadata"]["generation"] == 3


@pytest.mark.night
def test_an_unrelated_bundle_is_neither_overwritten_nor_deleted(site):
    site.apply("bundle", "db", "--wait", **bundle())
    before = get(site, "bundles/db")
    refused = send(site, "db", {"bundle/db": bundle("true")}, "apply", "--wait")
    assert refused.code == 8
    assert "already exists" in refused.err
    site.rmctl("delete", "app/db")
    assert get(site, "bundles/db") == before


@pytest.mark.night
def test_an_owner_cannot_exceed_its_projects_limits(site):
    tiers = [{"name": "own", "kind": "local-servers", "scaleOut": "fixed"}]
    site.apply("pool", "lab", tiers=tiers, queue={"projects": {"team": {"maxPriority": 0}}})
    refused = send(site, "urgent", {"bundle/urgent": bundle(pool="lab", priority=100)}, "-n", "team", "apply", "--wait")
    assert refused.code == 8
    assert "priority" in refused.err
    assert site.rmctl("-n", "team", "get", "bundles", "-o", "name") == ""


def test_reads_and_children_wake_their_owner_and_a_secret_is_masked(site):
    site.apply("app", "reader", reads="source", own={"template/child": {}})
    await_message(site, "reader", "None None 0")
    site.apply("template", "source", env={"A": "1"})
    await_message(site, "reader", "{'env': {'A': '1'}} None 0")
    for value in ("postgres", "a-rotated-made-up-token"):
        site.rmctl("secret", "set", "source", "key", stdin=value)
        await_message(site, "reader", f"*** {len(value)}")
    assert "belongs to app/reader, which recreates it" in site.fleets[-1].rmctl("delete", "template/child").err
    until(lambda: "spec" in get(site, "templates/child"))


def test_every_view_leads_to_the_failing_child_and_back(site):
    def tree(*command):
        return {"app/front": {"own": {"bundle/web": bundle(*command, update={"minReadySeconds": 2})}}}

    assert "does not preview any children of app/shop" in send(site, "shop", tree(), "plan").err
    site.apply("app", "shop", "--wait", own=tree())
    halted = send(site, "shop", tree("false"), "apply", "--wait")
    assert halted.code == 8
    assert "app/front: bundle/web has halted" in halted.err
    assert "Next: rmctl why bundle/web" in site.rmctl("why", "app/shop")
    assert "Children\n  app/front  False" in site.rmctl("describe", "app/shop")
    assert "Owned by\n  app/front  False  ChildNotReady\n  app/shop" in site.rmctl("why", "bundle/web")
    incidents = fetch(site, "/apis/rmctl/v1/server/incidents").json()["items"]
    (incident,) = (each for each in incidents if each["next"] == "rmctl why bundle/web")
    assert {"front", "shop"} <= {effect["name"] for effect in incident["effects"]}
    assert 'href="/ui/app/front' in fetch(site, "/ui/app/shop").text
    assert 'href="/ui/app/shop' in fetch(site, "/ui/bundle/web").text
    site.rmctl("delete", "app/shop")
    assert get(site, "bundles/web")["code"] == 404


def test_prune_and_delete_reach_the_volumes_of_descendants(site):
    job = {"jobName": "j", "image": "localhost/none:1", "container": {"volumes": {"/data": "data"}}}
    inner = {"bundle/pg": {"volumes": ["data"], "jobs": [job]}}
    assert send(site, "data", {"app/inner": {"own": inner}}, "apply", labels={"set": "x"}).code == 0
    until(lambda: "spec" in get(site, "jobs/pg.primary.j"))
    preview = send(site, "other", {}, "apply", "--prune", "-l", "set=x", "--dry-run=server", labels={"set": "x"})
    assert "data of pg/primary" in preview.out
    site.apply("volume", "pg/data")
    assert site.rmctl("delete", "app/data", "--delete-volumes") == "app/data deleted\nvolume/pg/primary/data deleted\n"


def test_the_subprocess_recipe_still_works_but_not_from_a_trial(site, monkeypatch):
    spec = {"name": "Ada", "directory": "/nowhere"}
    manifest = {"apiVersion": "rmctl/v1", "kind": "greeting", "metadata": {"name": "ada"}, "spec": spec}
    site.rmctl("apply", "-f", "-", "--wait", stdin=json.dumps(manifest))
    address = f"unix:{site.project}/rmctl.sock"
    monkeypatch.setenv("RMCTL_SERVER", address)

    def clean_up_in_a_trial(key, **options):
        with Trial(site.project / ".rm/resource-managers/greeting.resource_manager.py", **options) as trial:
            trial.apply(key, spec)
            trial.run(1)
            trial.delete(key)
            trial.run()
            return trial.events(key)[0]

    assert 'Trial(..., server="ADDRESS")' in clean_up_in_a_trial("ada")
    assert get(site, "notes/greeting-ada")["spec"]["text"] == "Hello Ada"
    assert clean_up_in_a_trial("bob", server=address) == "ResourceDeleted: deleted"
    site.rmctl("delete", "greeting/ada")
    assert get(site, "notes/greeting-ada")["code"] == 404


def test_concurrent_calls_work_in_a_dev_terminal(site):
    site.define("draft", APP_FILE.replace('"app"', '"draft"'))
    environment = {**site.fleets[0].environment, "PYTHONUNBUFFERED": "1"}
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    manifest = {"apiVersion": "rmctl/v1", "kind": "draft", "metadata": {"name": "d"}}
    manifest["spec"] = {"own": {f"template/draft-{number}": {} for number in range(8)}}
    with subprocess.Popen([*COMMAND, "server", "--dev", "draft"], cwd=site.project, env=environment, **pipes) as dev:
        try:
            assert "reconciling draft" in dev.stdout.readline()
            assert site.fleets[0].rmctl("apply", "-f", "-", "--wait", stdin=json.dumps(manifest)).code == 0
            assert dev.stdout.readline() == "draft/d generation 1: settled\n"
        finally:
            dev.kill()
