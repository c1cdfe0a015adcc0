"""A deployer rolls out bundles and templates, but cannot delete, lose data or disturb a protected bundle."""

from __future__ import annotations

import json
from itertools import count

import httpx2
import pytest

from rmctl.api.http.resources import writes
from rmctl.api.http.services import Caller
from rmctl.api.http.write_rules import request_size
from rmctl.api.http.write_rules.references import EXPERIMENTS, References
from rmctl.controllers.admission.expanded_jobs import expected_jobs
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job import JobStatus
from rmctl.resources.labels import USES_OTHERS, uses_label
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.auth.secrets import SecretFiles
from rmctl.store.db import meta
from tests.support.builders import a_bundle, a_job_entry
from tests.support.http_serving import API, a_document, serving

CALLERS = {"deployer": Caller("ci", "deployer"), "operator": Caller("olga", "operator")}
PROJECTS = (f"p{number}" for number in count())
PROTECTED_UNTIL = "rmctl/protected-until"
MOUNT = {"image": "db:1", "container": {"volumes": {"/data": "data"}}}
NO_MOUNT = {"image": "db:1"}
WEB = a_job_entry()


def a_db(**fields):
    return a_job_entry("db", **MOUNT | fields)


class Project:
    """A project of its own on the shared server, with a bundle named `shop`."""

    def __init__(self, served, client, files):
        self.served, self.client, self.files, self.name = served, client, files, next(PROJECTS)
        self.root = f"{API}/namespaces/{self.name}"
        self.shop = f"{self.root}/bundles/shop"

    def send(self, who, method, path, body=None, media="merge-patch+json", **query):
        headers = {
            "Authorization": f"Bearer {who}",
            "Content-Type": f"application/{media if method == 'PATCH' else 'json'}",
        }
        return self.client.request(method, path, content=json.dumps(body or {}), headers=headers, params=query)

    def batch(self, *documents, **fields):
        return {"documents": documents, "project": self.name, "fieldManager": "rmctl", **fields}

    def apply(self, who, *documents, **fields):
        response = self.send(who, "POST", f"{API}/batch", self.batch(*documents, **fields))
        assert response.is_success, response.text
        return [item["outcome"] for item in response.json()["items"]]

    def undo(self, kind="bundle", name="shop", **fields):
        return "POST", f"{API}/undo", {"resources": [{"kind": kind, "name": name, "project": self.name, **fields}]}

    def ways_to_write(self, document, **fields):
        """Return each request that stores the document's spec, and each preview of one."""
        path = f"{self.root}/{document['kind']}s/{document['metadata']['name']}"
        return [
            ("POST", f"{API}/batch", self.batch(document, force=True, **fields)),
            ("POST", f"{API}/batch", self.batch(document, dryRun=True, **fields)),
            ("POST", f"{API}/batch/pull", self.batch(document, **fields)),
            ("POST", f"{API}/plan", self.batch(document, **fields)),
            ("PUT", path, document),
            ("PATCH", path, [{"op": "replace", "path": "/spec", "value": document["spec"]}], "json-patch+json"),
        ]

    def refusal(self, *requests):
        """Return the one message and hint with which a deployer's requests are refused. Nothing may change."""
        before = self.stored()
        responses = [self.send("deployer", *request) for request in requests]
        assert [response.status_code for response in responses] == [403] * len(requests), responses[-1].text
        assert self.stored() == before
        (text,) = {f"{each.json()['message']} | {each.json()['details'].get('hint')}" for each in responses}
        return text.removeprefix('deployer "ci" may not ').replace(self.name, "P")

    def stored(self):
        kinds = ("bundles", "templates", "volumes", "secrets")
        return [self.served.get(f"namespaces/{self.name}/{kind}")["items"] for kind in kinds]

    def start_jobs(self, **status):
        def start(tx):
            bundle = resources.get(tx, Ref("bundle", "shop", self.name))
            running = JobStatus(phase="running", node="n1", ever_ran=True, **status)
            for job in expected_jobs(bundle.ref, bundle.spec, References(tx)):
                ref = Ref("job", job.key.wire, self.name)
                resources.create(tx, ref, job.document, labels=job.labels, owner=bundle.uid, status=running)

        self.served.store.write(start)

    def protect(self, what="bundles/shop", seconds=3600):
        until = rfc3339(self.served.store.write(lambda tx: int(tx.now)) + seconds)
        patch = {"metadata": {"annotations": {PROTECTED_UNTIL: until}}}
        assert self.send("operator", "PATCH", f"{self.root}/{what}", patch).is_success
        return until


def shop(*entries, **fields):
    return a_document(name="shop", spec=a_bundle(*entries, **fields))


def template(name="db", **spec):
    return a_document("template", name, spec)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    files = SecretFiles(tmp_path_factory.mktemp("secrets"), lambda: "k")
    with (
        serving(tokens=CALLERS, secrets=files) as served,
        httpx2.Client(base_url=f"http://127.0.0.1:{served.port}", trust_env=False, timeout=180) as client,
    ):
        served.put_pool()
        served.store.write(lambda tx: meta.put(tx, EXPERIMENTS, ["nodeServices"]))
        yield served, client, files


@pytest.fixture
def project(server):
    return Project(*server)


def test_a_deployer_applies_scales_and_undoes(project):
    assert project.apply("deployer", template(image="db:1"), shop(WEB, a_db(), volumes=["data"])) == ["created"] * 2
    project.start_jobs()
    changed = template(image="db:2"), shop(WEB | {"env": {"A": "b"}}, a_db(), volumes=["data"])
    assert project.apply("deployer", *changed) == ["configured"] * 2
    requests = [
        project.undo(to=1),
        project.undo("template", "db", to=1),
        ("POST", f"{project.shop}/scale", {"job": "web", "count": 3}),
        ("POST", f"{project.shop}/scale", {"job": "web", "count": 1}),
        ("POST", f"{project.shop}/scale", {"job": "db", "count": 0}),
        ("PATCH", project.shop, {"metadata": {"labels": {"a": "b"}, "annotations": {"rmctl/built-from": "{}"}}}),
    ]
    assert [project.send("deployer", *request).status_code for request in requests] == [200] * len(requests)
    assert project.apply("deployer", shop(a_db(), volumes=["data"], persistentVolumes=True)) == ["configured"]


SHARED, PERSISTENT = {"volumes": ["data"]}, {"volumes": ["data"], "persistentVolumes": True}
RENAMED = a_db(container={"volumes": {"/data": "other"}})


@pytest.mark.parametrize(
    ("before", "after", "volume"),
    [
        (shop(WEB, a_db()), shop(WEB), "shop/primary/db/data"),
        (shop(a_db()), shop(a_job_entry("db", **NO_MOUNT)), "shop/primary/db/data"),
        (shop(a_db()), shop(a_db(jobName="pg")), "shop/primary/db/data"),
        (shop(a_db()), shop(RENAMED), "shop/primary/db/data"),
        (shop(a_db()), shop(a_db(), **SHARED), "shop/primary/db/data"),
        (shop(a_db(), **SHARED), shop(a_db()), "shop/primary/data"),
        (shop(a_db(count=2)), shop(a_db(count=1)), "shop/primary/db-2/data"),
        (shop(a_db(), resiliencePolicy={}, **SHARED), shop(a_db(), **SHARED), "shop/backup/data"),
        (shop(a_db(), **PERSISTENT), shop(RENAMED, volumes=["other"], persistentVolumes=True), "shop/primary/data"),
        (shop(a_db(), **PERSISTENT), shop(a_db(), **SHARED), "shop/primary/data"),
    ],
)
def test_no_write_takes_a_volume_from_a_bundle(project, before, after, volume):
    project.apply("deployer", before)
    assert project.refusal(*project.ways_to_write(after)) == (
        f"change bundle/shop: bundle/shop would give up volumes: {volume}"
        " | ask an operator to run `rmctl -n P apply -f FILE`"
    )
    assert project.apply("operator", after) == ["configured"]


def test_neither_does_a_scale_or_an_undo(project):
    project.apply("deployer", shop(a_db()))
    project.apply("deployer", shop(a_db(count=2)))
    scales = [("POST", f"{project.shop}/scale", {"count": 1, "deleteVolumes": flag}) for flag in (False, True)]
    dry_run = ("POST", f"{API}/undo", project.undo(to=1)[2] | {"dryRun": True})
    assert "volumes: shop/primary/db-2/data" in project.refusal(*scales, project.undo(to=1), dry_run)


@pytest.mark.parametrize("template_first", [True, False])
def test_neither_does_a_template(project, template_first):
    bundle = shop(a_job_entry("db"))
    project.apply("deployer", template(**MOUNT), bundle)
    assert "bundle/shop would give up volumes" in project.refusal(*project.ways_to_write(template(**NO_MOUNT)))
    for documents in (
        [template(**NO_MOUNT), shop(a_job_entry("db", env={"A": "b"}))],
        [template("new", **NO_MOUNT), shop(a_job_entry("db", template="new"))],
    ):
        batch = project.batch(*(documents if template_first else reversed(documents)))
        assert "shop/primary/db/data" in project.refusal(("POST", f"{API}/batch", batch))


def test_a_partial_template_is_judged_after_its_merge_with_another_managers_fields(project):
    project.apply("operator", template(**MOUNT), shop(a_job_entry("db")), fieldManager="other")
    project.start_jobs()
    renamed = template(container={"volumes": {"/data": "other"}})  # invalid by itself, for lack of an image
    batch = project.batch(renamed, force=True)
    assert "shop/primary/db/data" in project.refusal(("POST", f"{API}/batch", batch), ("POST", f"{API}/plan", batch))
    assert project.apply("deployer", template(image="db:2"), force=True) == ["configured"]


def test_a_bundle_whose_template_is_gone_keeps_its_volumes(project):
    project.apply("deployer", template("base", **MOUNT), shop(a_job_entry("db", template="base")))
    project.start_jobs()
    project.served.store.write(
        lambda tx: resources.request_deletion(tx, resources.get(tx, Ref("template", "base", project.name)))
    )
    for document in (shop(WEB), template("base", **NO_MOUNT)):
        assert "shop/primary/db/data" in project.refusal(("POST", f"{API}/batch", project.batch(document)))


def test_the_data_in_an_images_volume_counts(project):
    db = a_job_entry("db", **NO_MOUNT)
    project.apply("deployer", shop(db, persistentVolumes=True))
    project.start_jobs(image_volumes=("/data",))
    for after in (shop(WEB, persistentVolumes=True), shop(a_db(), persistentVolumes=True)):
        assert "shop/primary/db/image-volume-" in project.refusal(*project.ways_to_write(after))
    assert project.apply("deployer", shop(db | {"image": "db:2"}, persistentVolumes=True)) == ["configured"]


def test_a_deployer_cannot_delete(project):
    labelled = a_document(name="shop", labels={"app": "shop"})
    project.apply("deployer", labelled)
    prune = {"prune": {"selector": "app=shop"}}
    assert project.refusal(*project.ways_to_write(labelled, **prune)[:4]).startswith(
        "prune: this requires the operator"
    )
    assert project.refusal(("DELETE", project.shop)).startswith("delete bundles: this requires the operator")
    assert "set deleteAfterSeconds" in project.refusal(*project.ways_to_write(shop(deleteAfterSeconds=0)))
    assert project.apply("deployer", a_document(name="once", spec=a_bundle(deleteAfterSeconds=60))) == ["created"]


@pytest.mark.parametrize(
    ("what", "by"), [("bundles/shop", "bundle/shop"), ("jobs/shop.primary.web", "job/shop/primary/web")]
)
def test_a_protected_bundle_and_its_templates_do_not_change(project, what, by):
    documents = template("base"), shop(WEB, a_job_entry("db", template="base"))
    project.apply("deployer", template("base", env={"A": "a"}), shop())
    project.apply("deployer", *documents)
    project.start_jobs()
    until = project.protect(what)
    reason = f"{by} is protected until {until} | wait, or ask an operator to run `rmctl -n P protect {by} --clear`"
    changes = [
        *project.ways_to_write(shop(WEB))[:4],
        ("PATCH", project.shop, {"spec": {"restartedAt": until}}),
        ("PATCH", project.shop, {"metadata": {"labels": {"a": "b"}}}),
        ("POST", f"{project.shop}/scale", {"job": "web", "count": 2}),
        project.undo(to=1),
    ]
    assert project.refusal(*changes) == f"change bundle/shop: {reason}"
    assert project.refusal(("POST", f"{project.shop}/promote", {})) == f"change bundle/shop: {reason}"
    changes = [*project.ways_to_write(template("base", env={"A": "b"})), project.undo("template", "base", to=1)]
    assert project.refusal(*changes) == f"change template/base: {reason}"
    assert reason in project.refusal(("POST", f"{project.root}/templates", template("web")))  # used by its name
    assert project.apply("deployer", *documents, template("other")) == ["unchanged", "unchanged", "created"]


def test_a_bundle_whose_address_a_protected_job_uses_does_not_change(project):
    cache = a_job_entry("kv", requirements={"requiredHostPorts": ["6379/tcp"]})
    project.apply("deployer", a_document(name="cache", spec=a_bundle(cache)))
    project.apply("deployer", shop(a_job_entry(env={"KV": "${job.cache/kv.address}"})))

    def start(tx):
        bundle = resources.get(tx, Ref("bundle", "shop", project.name))
        (job,) = expected_jobs(bundle.ref, bundle.spec, References(tx))
        document = {**job.document, "peers": {"cache/kv": [{"job": "cache/primary/kv", "address": "10.0.0.1"}]}}
        labels = {**job.labels, USES_OTHERS: "true", uses_label("cache"): "true"}
        status = JobStatus(phase="running", node="n1", ready_at=1.0, peers={"cache/kv": "10.0.0.1"})
        resources.create(
            tx, Ref("job", job.key.wire, project.name), document, labels=labels, owner=bundle.uid, status=status
        )

    project.served.store.write(start)
    until = project.protect()
    moved = a_document(name="cache", spec=a_bundle({**cache, "node": "n2"}))
    assert project.refusal(*project.ways_to_write(moved)).startswith(
        f"change bundle/cache: a new address would restart job/shop/primary/web, "
        f"and bundle/shop is protected until {until}"
    )


def test_a_deployer_starts_no_one_off_command_because_it_could_not_stop_it(project):
    document = a_document(name="mig", spec=a_bundle(a_job_entry("run", runToCompletion=True), deleteAfterSeconds=60))
    assert "could not stop it" in project.refusal(("POST", f"{project.root}/bundles", document))


def test_a_protection_that_has_ended_refuses_nothing(project):
    project.apply("deployer", shop())
    project.protect(seconds=-1)
    assert project.apply("deployer", shop(a_db())) == ["configured"]


def test_a_protection_that_begins_during_a_rehearsal_holds(project, monkeypatch):
    project.apply("deployer", template("web"), shop())
    admitted = writes.is_still_admitted

    def protect_first(ref, options, lookups):
        tx = lookups._tx
        bundle = resources.get(tx, Ref("bundle", "shop", project.name))
        resources.replace(tx, bundle, annotations={PROTECTED_UNTIL: rfc3339(int(tx.now) + 60)})
        return admitted(ref, options, lookups)

    monkeypatch.setattr(request_size, "needs_rehearsal", lambda *_: True)
    monkeypatch.setattr(writes, "is_still_admitted", protect_first)
    assert "is protected" in project.refusal(("POST", f"{API}/batch", project.batch(template("web", env={"A": "b"}))))


@pytest.mark.parametrize("key", [PROTECTED_UNTIL, "rmctl/paused", "rmctl/keep", "rmctl/of-a-later-release"])
def test_a_deployer_neither_sets_nor_clears_a_controlling_annotation(project, key):
    value = "2020-01-01T00:00:00Z"
    annotated = a_document(name="shop", annotations={key: value})
    assert f"the annotation {key}" in project.refusal(("POST", f"{API}/batch", project.batch(annotated)))
    project.apply("operator", annotated)
    cleared = [("PATCH", project.shop, {"metadata": {"annotations": {key: None}}}), ("PUT", project.shop, shop())]
    assert f"the annotation {key}" in project.refusal(*cleared)


@pytest.mark.parametrize(
    "document",
    [
        a_document("pool", "new"),
        a_document("volume", "data", {"movable": True}),
        a_document("node-service", "logs", {"pool": "local", "job": {"command": ["true"]}}),
        a_document("schedule", "nightly", {"cron": "0 0 * * *", "wakes": [{"kind": "bundle", "key": "shop"}]}),
    ],
    ids=lambda document: document["kind"],
)
def test_other_kinds_may_be_in_a_batch_only_if_they_are_unchanged(project, document):
    name = f"{document['kind']}/{document['metadata']['name']}"
    batch = project.batch(shop(), document)
    message = project.refusal(("POST", f"{API}/batch", batch), ("POST", f"{API}/plan", batch))
    assert message.startswith(f"change {name}: the role is limited to bundles and templates")
    project.apply("operator", document)
    assert project.apply("deployer", shop(), document) == ["created", "unchanged"]


def test_a_deployer_cannot_cancel_the_deletion_of_a_protected_bundle(project):
    project.apply("deployer", shop())
    project.start_jobs()
    project.protect()
    assert project.send("operator", "DELETE", project.shop).is_success
    assert "is protected" in project.refusal(project.undo())


def test_a_node_services_template_is_not_a_deployers(project):
    project.name = "default"
    project.apply(
        "operator",
        template("agent"),
        a_document("node-service", "agent", {"pool": "local", "job": {"command": ["true"]}}),
    )
    request = ("POST", f"{API}/batch", project.batch(template("agent", env={"A": "b"})))
    assert project.refusal(request).startswith("change template/agent: node-service/agent uses it")


def test_a_deployer_adds_secret_values_but_replaces_no_password(project):
    def secrets(**values):
        return {"secrets": [{"document": 0, "name": "env", "values": values}]}

    project.apply("deployer", shop(), **secrets(A="first"))
    project.apply("deployer", shop(), **secrets(A="first", B="new"))
    requests = project.ways_to_write(shop(), **secrets(A="changed", C="new"))[:4]
    assert project.refusal(*requests) == (
        "change secret env: it has a different value for A | ask an operator to run `rmctl -n P apply -f FILE`"
    )
    assert project.files.values(project.name, "env") == {"A": "first", "B": "new"}


def test_a_deployer_replaces_a_setting_unless_it_is_also_a_password(project):
    def apply(role, value, **variables):
        sources = {name: {"secret": "env", "key": "A", "mask": mask} for name, mask in variables.items()}
        document = a_document(name="shop", spec=a_bundle(a_job_entry(secretEnv=sources)))
        attached = {"secrets": [{"document": 0, "name": "env", "values": {"A": value}}]}
        return project.send(role, "POST", f"{API}/batch", project.batch(document, **attached)).status_code

    assert [apply("deployer", value, SHA=False) for value in ("one", "two")] == [200, 200]
    assert apply("operator", "three", SHA=False, TOKEN=True) == 200
    assert apply("deployer", "four", SHA=False) == 403


@pytest.mark.parametrize(
    ("verb", "resource", "allowed"),
    [
        ("patch", "bundles", True),
        ("create", "templates", True),
        ("list", "pools", True),
        ("delete", "bundles", False),
        ("patch", "jobs", False),
        ("create", "volumes", False),
        ("update", "secrets", False),
    ],
)
def test_kubectl_is_told_what_a_deployer_can_do(project, verb, resource, allowed):
    review = {"spec": {"resourceAttributes": {"verb": verb, "resource": resource, "group": "rmctl"}}}
    response = project.send("deployer", "POST", "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", review)
    assert response.json()["status"]["allowed"] == allowed
