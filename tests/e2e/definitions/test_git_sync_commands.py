"""The shipped `git-sync` on a real server: waiting for a commit, planning a pull request, and replacing the example."""

from __future__ import annotations

import json
import shutil
from unittest.mock import patch

import httpx2
import pytest

from rmctl.api.http.pages.render import HOME
from rmctl.cli.setup.shipped_sync import list_effects
from tests.support.git_server import a_served_repository
from tests.support.lab import ROOT
from tests.support.waiting import until
from tests.support.workflow_site import a_site

RELEASED_EXAMPLE = ROOT / "tests/compatibility/git_sync_example/git-sync.resource_manager.py"


def manifest(kind, name, **spec):
    return {"apiVersion": "rmctl/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}


def bundle(name, version="1"):
    return manifest("bundle", name, jobs=[{"jobName": "web", "command": ["sleep", "3000"], "env": {"V": version}}])


@pytest.fixture
def repository(tmp_path):
    with a_served_repository(tmp_path / "origin") as repository:
        yield repository


@pytest.fixture
def site():
    with a_site("store", "--http", "127.0.0.1:0") as site:
        site.fleets[0].agent("one", "--engine=none", "--no-gpus")
        yield site


def wait_for(site, commit, *flags):
    return site.fleets[0].rmctl("wait", "git-sync/prod", "--for", f"jsonpath={{.status.commit}}={commit}", *flags)


def test_ci_plans_a_pull_request_and_waits_for_its_commit(site, repository, tmp_path):
    fleet = site.fleets[0]
    first = repository.commit({"a.json": bundle("a"), "b.json": bundle("b")}, "Open the shop")
    site.apply("git-sync", "prod", "--wait", url=repository.url)
    for command in ("describe git-sync/prod", "history bundle/a"):
        assert f"{first[:7]} Open the shop" in site.rmctl(*command.split())
    with fleet.opened() as url, httpx2.Client(follow_redirects=True) as browser:
        page = browser.get(browser.get(url).url.join(f"{HOME}/git-sync/prod"))
        assert f"{first[:7]} Open the shop" in page.text

    address = site.rmctl("server", "status", "-o", "jsonpath={.listeners[1]}").strip()
    viewer = {"RMCTL_SERVER": address, "RMCTL_TOKEN": site.rmctl("config", "token", "ci", "--role", "viewer").strip()}
    deployer = site.rmctl("config", "token", "cd", "--role", "deployer").strip()
    with a_served_repository(tmp_path / "elsewhere") as elsewhere, patch.dict(fleet.environment, viewer):
        second = manifest("git-sync", "second", url=elsewhere.url)
        repository.propose(1, {"a.json": bundle("a", "2"), "b.json": None, "second.json": second})
        plan = site.rmctl("plan", "git-sync/prod", "--set", "ref=refs/pull/1/head")
        fleet.environment["RMCTL_TOKEN"] = deployer
        assert site.rmctl("plan", "git-sync/prod", "--set", "ref=refs/pull/1/head") == plan
        assert fleet.rmctl("apply", "-f", "-", stdin=json.dumps(second)).code == 3
        assert fleet.rmctl("patch", "git-sync/prod", "--type=merge", "--patch", '{"spec": {"ref": "x"}}').code == 3
        assert elsewhere.requests == []
    assert "restarts: a/primary/web\n" in plan
    assert "bundle/b would be pruned\n" in plan
    assert "git-sync/second would be created" in plan

    broken = repository.commit({"a.json": bundle("a") | {"spec": {"jobs": [{"jobName": "unknown-template"}]}}})
    site.rmctl("reconcile", "git-sync/prod")
    refused = wait_for(site, broken)
    assert refused.code == 8
    assert broken[:7] in refused.err
    fixed = repository.commit({"a.json": bundle("a", "3")})
    site.rmctl("pause", "git-sync/prod")
    assert wait_for(site, fixed, "--timeout", "1s").code == 7
    site.rmctl("resume", "git-sync/prod")
    assert wait_for(site, fixed).code == 0


def test_two_projects_share_a_directory_and_a_plan_uses_the_same_values(site, repository):
    def shop(version):
        return bundle("shop", version + " of ${var.host}, $${var.host}")

    def printed(project):
        return site.rmctl("exec", "-n", project, "shop/web", "--", "printenv", "V").strip()

    fleet = site.fleets[0]
    repository.commit({"shop.json": shop("1")})
    for project in ("staging", "default"):
        sync = manifest("git-sync", "prod", url=repository.url, variables={"host": project})
        applied = fleet.rmctl("apply", "-n", project, "-f", "-", "--wait", stdin=json.dumps(sync))
        assert applied.code == 0, applied.err
    assert [printed("staging"), printed("default")] == ["1 of staging, ${var.host}", "1 of default, ${var.host}"]

    directory = ("-R", "-f", str(repository.directory))
    assert fleet.rmctl("validate", *directory).code == 2
    assert fleet.rmctl("validate", *directory, "--var", "host=x").code == 0
    assert fleet.rmctl("diff", *directory, "--var", "host=default").code == 0
    assert "bundle/shop would not change" in site.rmctl("plan", *directory, "--var", "host=default")
    assert "--var host=x" in fleet.rmctl("plan", "-n", "lab", *directory, "--var", "host=x").err
    site.rmctl("apply", "-n", "lab", *directory, "--var", "host=x", "--wait")
    assert printed("lab") == "1 of x, ${var.host}"

    site.rmctl("scale", "shop/web", "2")
    repository.propose(1, {"other.json": bundle("other", "${var.host}")})
    plan = site.rmctl("plan", "git-sync/prod", "--set", "ref=refs/pull/1/head")
    assert "bundle/other would be created" in plan
    assert "bundle/shop would change" not in plan
    commit = repository.commit({"other.json": bundle("other")})
    site.rmctl("reconcile", "git-sync/prod")
    assert wait_for(site, commit).code == 0
    assert site.rmctl("get", "bundle/shop", "-o", "jsonpath={.spec.jobs[0].count}").strip() == "2"


@pytest.mark.night
def test_the_shipped_kind_is_planned_and_takes_over_from_a_copy_of_the_example(site, repository, tmp_path):
    def plan_removal():
        with httpx2.Client(transport=httpx2.HTTPTransport(uds=str(site.project / "rmctl.sock")), timeout=60) as client:
            response = client.post("http://localhost/apis/rmctl/v1/plan", params={"definitions": str(tmp_path)})
        assert response.status_code == 200, response.text
        return list(list_effects(response.json()))

    def generations():
        items = json.loads(site.rmctl("get", "bundles", "-o", "json"))["items"]
        return {each["metadata"]["name"]: each["metadata"]["generation"] for each in items}

    (tmp_path / "resource-managers").mkdir()
    directory = site.project / "config" / "rmctl" / "resource-managers"
    directory.mkdir(parents=True)
    shutil.copy(RELEASED_EXAMPLE, directory)
    repository.commit({"prod/a.json": bundle("a"), "prod/.b.json": bundle("b"), "prod/c.JSON": bundle("c")})
    site.apply("git-sync", "prod", "--wait", url=repository.url, branch="main", directory="prod")
    assert plan_removal() == ["prune bundle/b", "create bundle/c"]
    commit = repository.commit({"prod/.b.json": None, "prod/b.json": bundle("b"), "prod/c.JSON": None})
    assert plan_removal() == []

    (directory / RELEASED_EXAMPLE.name).unlink()
    site.rmctl("reconcile", "git-sync/prod")
    assert wait_for(site, commit).code == 0
    assert generations() == {"a": 1, "b": 1}
    repository.commit({"prod/b.json": None})
    site.rmctl("reconcile", "git-sync/prod")
    until(generations, {"a": 1}.__eq__)
