"""The commands that release, move and pause an owner's children, on a real server with an agent."""

from __future__ import annotations

import json

import httpx2
import pytest

from tests.support.waiting import until
from tests.support.workflow_site import a_site

STACK = """
from rmctl import Spec, condition_false, resource_manager

class StackSpec(Spec):
    own: dict = {}
    commit: str = ""
    excuse: str = ""

@resource_manager("stack", spec=StackSpec, plan=True, independent_children=True)
def reconcile(ctx, stack):
    ctx.cause(stack.spec.commit)
    for ref, spec in stack.spec.own.items():
        ctx.own(*ref.split("/"), spec)
    ctx.prune("bundle")
    return ctx.settled(conditions=[condition_false("Ready", stack.spec.excuse, "")] if stack.spec.excuse else [])
"""
TWO_SERVERS = pytest.param("postgres", marks=[pytest.mark.night, pytest.mark.needs("postgres")])


@pytest.fixture(scope="module", params=["store", TWO_SERVERS])
def site(request):
    with a_site(request.param) as site:
        site.define("stack", STACK)
        site.fleets[0].agent("one", "--engine=none", "--no-gpus")
        yield site


def bundle(version="1", job="web", **fields):
    return {"jobs": [{"jobName": job, "command": ["sleep", "3000"], "env": {"V": version}, **fields}]}


def run(site, *words):
    return site.fleets[-1].rmctl(*words)


def send(site, verb, *flags, **stacks):
    documents = (
        {"apiVersion": "rmctl/v1", "kind": "stack", "metadata": {"name": name}, "spec": {"own": own}}
        for name, own in stacks.items()
    )
    return site.fleets[-1].rmctl(verb, "-f", "-", *flags, stdin="\n---\n".join(map(json.dumps, documents)))


def fetch(site, path):
    transport = httpx2.HTTPTransport(uds=str(site.project / "rmctl.sock"), verify=False)
    with httpx2.Client(transport=transport, timeout=60) as client:
        return client.get(f"http://localhost{path}", headers={"Accept": "text/html"} if path.startswith("/ui") else {})


def get(site, path):
    return fetch(site, f"/apis/rmctl/v1/namespaces/default/{path}").json()


def test_an_owner_is_renamed_without_a_restart(site):
    own = {"bundle/shop": bundle(), "volume/uploads": {}}
    site.apply("stack", "old", "--wait", own=own, commit="3f2a1c9 Fix <the> cache")
    pid = get(site, "jobs/shop.primary.web")["status"]["pid"]
    header, row = run(site, "history", "shop").out.splitlines()
    assert row[header.index("CAUSE") :].startswith("3f2a1c9 Fix <the> cache")
    assert "by stack/old (3f2a1c9 Fix &lt;the&gt; cache)" in fetch(site, "/ui/bundle/shop").text
    listed = run(site, "delete", "stack/old", "--dry-run", "server")
    assert listed.out == "stack/old would be deleted\n"
    assert listed.err.splitlines()[-2:] == ["  bundle/shop would be deleted", "  volume/uploads would be kept"]
    previewed = run(site, "delete", "stack/old", "--dry-run", "server", "--cascade=orphan", "-o", "json")
    assert [child["outcome"] for child in json.loads(previewed.out)["items"][0]["children"]] == ["would be kept"] * 2

    assert run(site, "delete", "stack/old", "--cascade=orphan").code == 0
    assert "stack/new would adopt bundle/shop" in send(site, "plan", new=own).err
    assert send(site, "apply", new=own).code == 0

    until(lambda: get(site, "volumes/uploads")["metadata"].get("ownerReferences"))
    assert [owner["name"] for owner in get(site, "bundles/shop")["metadata"]["ownerReferences"]] == ["new"]
    assert get(site, "jobs/shop.primary.web")["status"]["pid"] == pid


def test_a_plan_leaves_out_what_the_apply_delays(site):
    before = {"bundle/db": bundle(job="db"), "bundle/api": bundle()}
    after = {"bundle/db2": bundle(job="db"), "bundle/api": bundle("2"), "bundle/cache": bundle(job="cache")}
    assert send(site, "apply", "--wait", prod=before).code == 0
    assert run(site, "protect", "bundle/db", "--for", "1h").code == 0

    planned = send(site, "plan", prod=after)
    send(site, "apply", prod=after)

    assert [line for line in planned.out.splitlines() if line.startswith("bundle/")] == [
        "bundle/api would change (child of stack/prod)",
        "bundle/cache would be created (child of stack/prod)",
    ]
    assert "is not created, because it has the same job names as bundle/db" in planned.err
    until(lambda: get(site, "bundles/cache")["kind"] == "bundle")
    assert [get(site, f"bundles/{name}")["kind"] for name in ("db", "db2")] == ["bundle", "Status"]
    assert "rmctl protect bundle/db --clear" in run(site, "why", "stack/prod").out


def test_a_plan_follows_a_child_to_its_next_owner(site):
    assert send(site, "apply", "--wait", left={"bundle/mover": {**bundle(), "priority": 1}}).code == 0
    assert run(site, "annotate", "bundle/mover", "rmctl/keep=true").err.count("warning") == 0
    moved = {"left": {}, "right": {"bundle/mover": bundle()}}

    planned = send(site, "plan", **moved)
    send(site, "apply", **moved)

    assert "stack/left would release bundle/mover" in planned.err
    assert "bundle/mover would change (child of stack/right)" in planned.out
    until(lambda: get(site, "bundles/mover")["spec"] == bundle())


def test_pause_says_what_it_covers(site):
    site.apply("stack", "paused", "--wait", own={"template/stack": {}})
    assert "pausing stack/paused does not pause template/stack" in run(site, "pause", "stack/paused").err


def test_a_definitions_own_reason_is_a_problem_although_rmctl_has_the_same_word(site):
    site.apply("stack", "borrower", excuse="WaitingForBundle")
    until(lambda: get(site, "stacks/borrower")["status"].get("conditions"))
    assert "stack/borrower" in run(site, "get", "resources", "--problems", "-o", "name").out


def test_an_annotation_without_effect_and_a_bad_flag_are_explained(site):
    site.apply("template", "alone")
    assert 'no effect unless it is "true", got "yes"' in run(site, "annotate", "template/alone", "rmctl/keep=yes").err
    annotated = run(site, "annotate", "template/alone", "rmctl/keep=true", "--overwrite")
    assert "no custom resource owns template/alone" in annotated.err
    for flags in (["--cascade=x"], ["--cascade=orphan", "--delete-volumes"]):
        assert run(site, "delete", "template/alone", *flags).code == 2
