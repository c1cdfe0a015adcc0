"""An owner acts with an operator's rights. A deployer cannot borrow them by changing the owner's children."""

from __future__ import annotations

import json
from unittest.mock import patch

import pytest

from tests.support.builders import a_job_entry
from tests.support.git_server import a_served_repository
from tests.support.http_serving import a_document
from tests.support.waiting import until
from tests.support.workflow_site import a_site

MOUNT, NO_MOUNT = {"image": "db:1", "container": {"volumes": {"/data": "data"}}}, {"image": "db:1"}
STACK = """
from rmctl import Spec, resource_manager

class StackSpec(Spec):
    manifests: list[dict]

@resource_manager("stack", spec=StackSpec)
def reconcile(ctx, stack):
    for each in stack.spec.manifests:
        ctx.own(each["kind"], each["metadata"]["name"], each["spec"], force=True)
    ctx.prune("bundle")
    ctx.prune("template")
    return ctx.settled()
"""


def template(**spec):
    return a_document("template", "db", spec)


def shop(*entries):
    return a_document("bundle", "shop", {"jobs": list(entries)})


DB, WEB = {"jobName": "db"}, a_job_entry("web")


class Owner:
    """A Git sync or a custom kind, which reverts other writers' changes to its children."""

    def __init__(self, site, repository, kind):
        self.site, self.repository, self.ref = site, repository, f"{kind}/prod"
        address = site.rmctl("server", "status", "-o", "jsonpath={.listeners[1]}").strip()
        token = site.rmctl("config", "token", "ci", "--role", "deployer").strip()
        self._deployer = {"RMCTL_SERVER": address, "RMCTL_TOKEN": token}

    def declare(self, *manifests):
        if self.ref == "stack/prod":
            self.site.apply("stack", "prod", manifests=manifests)
        else:
            commit = self.repository.commit({"all.json": {"kind": "List", "items": manifests}})
            self.site.apply("git-sync", "prod", url=self.repository.url, ref=commit, force=True)

    def await_status(self, text):
        until(lambda: json.dumps(self.get(self.ref)["status"]), lambda status: text in status)

    def get(self, ref):
        return json.loads(self.site.rmctl("get", ref, "-o", "json"))

    def as_deployer(self, line, document=None, code=3):
        with patch.dict(self.site.fleets[0].environment, self._deployer):
            result = self.site.fleets[0].rmctl(*line.split(), stdin=json.dumps(document))
        assert result.code == code, result
        return result.err

    def deploy(self, document, code=3):
        return self.as_deployer("apply -f - --force-conflicts --delete-volumes", document, code)


@pytest.fixture(params=["git-sync", pytest.param("stack", marks=pytest.mark.night)])
def owner(request, tmp_path):
    with a_served_repository(tmp_path / "origin") as repository, a_site("store", "--http", "127.0.0.1:0") as site:
        if request.param == "stack":
            site.define("stack", STACK)
            site.restart()
        yield Owner(site, repository, request.param)


def test_the_limits_hold_for_an_owner_and_its_children(owner):
    owner.declare(template(**MOUNT), shop(DB, WEB))
    until(lambda: owner.site.rmctl("get", "jobs", "-o", "name"))
    for document in (shop(WEB), template(container={"volumes": {"/data": "other"}})):
        assert "would give up volumes" in owner.deploy(document)
    for line in (f"pause {owner.ref}", f"delete {owner.ref}", "delete template/db"):
        assert "ask an operator" in owner.as_deployer(line)
    keep = '{"metadata":{"annotations":{"rmctl/keep":"true"}}}'
    assert "annotation rmctl/keep" in owner.as_deployer(f"patch bundle/shop --type=merge --patch {keep}")

    owner.declare(template(**MOUNT), shop(WEB))  # the owner waits for a person to apply this
    owner.await_status("volume")
    assert "would give up volumes" in owner.deploy(shop(WEB))
    assert "limited to bundles and templates" in owner.as_deployer(f"undo {owner.ref} --to 1")

    owner.site.rmctl("protect", "bundle/shop", "--for", "1h")
    for document in (shop(DB, WEB | {"env": {"A": "b"}}), template(**MOUNT, env={"A": "b"})):
        assert "is protected" in owner.deploy(document)
    assert [owner.get(ref)["metadata"]["generation"] for ref in ("bundle/shop", "template/db")] == [1, 1]


@pytest.mark.night
@pytest.mark.parametrize("added", [template(**MOUNT), shop(DB | MOUNT, WEB)], ids=["template", "bundle"])
def test_a_deployer_cannot_have_the_owner_take_a_volume_away(owner, added):
    owner.declare(template(**NO_MOUNT), shop(DB, WEB))
    until(lambda: owner.site.rmctl("get", "jobs", "-o", "name"))
    owner.deploy(added, code=0)
    until(lambda: owner.get("job/shop/db")["spec"].get("container"))
    assert "would give up volumes" in owner.as_deployer(f"undo {added['kind']}/{added['metadata']['name']} --to 1")

    owner.declare()
    owner.await_status("volume")
    assert owner.get("job/shop/db")["spec"]["container"] == MOUNT["container"]
    assert "deletionTimestamp" not in owner.get("bundle/shop")["metadata"]
