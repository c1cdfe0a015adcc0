"""Resources over HTTP on a unix socket: get, list, create, update, patch, apply, delete."""

from __future__ import annotations

import pytest

from rmctl.resources.names import Ref
from rmctl.store import resources
from tests.fixtures.api_servers import api_with_pool  # noqa: F401
from tests.support.builders import a_bundle, a_job_entry
from tests.support.http_serving import API, a_document, serving


def outcomes(response):
    """Returns (kind, name, outcome) for each item of a batch response."""
    assert response.status_code == 200, response.text
    return [(item["kind"], item["name"], item["outcome"]) for item in response.json()["items"]]


def rejection(response, code):
    """Returns the Status object of a rejected request."""
    assert response.status_code == code, response.text
    status = response.json()
    assert (status["kind"], status["status"], status["code"]) == ("Status", "Failure", code)
    return status


def causes(response, code=422):
    return [(c.get("document"), c["field"], c["message"]) for c in rejection(response, code)["details"]["causes"]]


def latest_revision(served):
    """Returns the latest revision, which only advances when something is written."""
    return served.get("server")["revision"]


@pytest.mark.req("T4")
def test_a_bundle_is_created_configured_and_unchanged(served):
    assert outcomes(served.apply(a_document())) == [("bundle", "ch-1", "created")]
    assert outcomes(served.apply(a_document())) == [("bundle", "ch-1", "unchanged")]
    before = latest_revision(served)
    assert outcomes(served.apply(a_document(spec=a_bundle(priority=5)))) == [("bundle", "ch-1", "configured")]
    assert latest_revision(served) == before + 3  # the write, its event, and its audit entry
    bundle = served.get("namespaces/default/bundles/ch-1")
    assert (bundle["metadata"]["generation"], bundle["spec"]["priority"]) == (2, 5)


@pytest.mark.req("T3")
def test_a_stale_exported_manifest_is_rejected_with_a_hint(served):
    served.apply(a_document())
    exported = served.get("namespaces/default/bundles/ch-1")
    served.apply(a_document(spec=a_bundle(priority=3)))
    hint = "to write it anyway, remove metadata.uid and metadata.resourceVersion from the document"
    assert rejection(served.apply(exported), 409)["details"]["hint"] == hint
    served.client.delete(f"{API}/namespaces/default/bundles/ch-1")
    assert rejection(served.apply(exported), 409)["details"]["hint"] == hint
    for name in ("uid", "resourceVersion"):
        del exported["metadata"][name]
    assert outcomes(served.apply(exported)) == [("bundle", "ch-1", "created")]


def test_an_identical_apply_writes_nothing(served):
    served.apply(a_document(labels={"a": "b"}))
    before = latest_revision(served)
    served.apply(a_document(labels={"a": "b"}))
    assert latest_revision(served) == before


def test_a_field_that_is_no_longer_applied_is_removed(served):
    served.apply(a_document(spec=a_bundle(priority=5), labels={"a": "b"}))
    served.patch("namespaces/default/bundles/ch-1", {"metadata": {"labels": {"mine": "yes"}}}, fieldManager="me")
    served.apply(a_document())
    bundle = served.get("namespaces/default/bundles/ch-1")
    assert ("priority" in bundle["spec"], bundle["metadata"]["labels"]) == (False, {"mine": "yes"})


@pytest.mark.req("S6")
def test_apply_preserves_another_managers_change_until_the_applied_value_changes(served):
    served.apply(a_document(spec=a_bundle(priority=5)))
    served.patch("namespaces/default/bundles/ch-1", {"spec": {"priority": 7}}, fieldManager="ana")
    before = latest_revision(served)
    (same,) = served.apply(a_document(spec=a_bundle(priority=5))).json()["items"]
    assert (same["outcome"], latest_revision(served)) == ("unchanged", before)
    assert same["kept"] == [{"field": "spec.priority", "asked": 5, "standing": 7, "manager": "ana"}]
    (other,) = served.apply(a_document(spec=a_bundle(priority=5, onLaunch="allowSpare"))).json()["items"]
    assert (other["outcome"], other["object"]["spec"]["priority"]) == ("configured", 7)
    (dry_run,) = served.apply(a_document(spec=a_bundle(priority=6)), dryRun=True).json()["items"]
    assert dry_run["object"]["spec"]["priority"] == 6
    (new,) = served.apply(a_document(spec=a_bundle(priority=6))).json()["items"]
    assert (new["outcome"], new["object"]["spec"]["priority"], "kept" in new) == ("configured", 6, False)
    assert outcomes(served.apply(a_document(spec=a_bundle(priority=6)))) == [("bundle", "ch-1", "unchanged")]


def test_a_stored_tier_keeps_values_that_are_invalid_in_a_new_tier(served):
    shape = {"instanceType": "m5", "totalCapacity": 2, "totalCores": 2}
    tier = {"name": "Spot Tier", "kind": "aws", "scaleOut": "elastic", "region": "", "candidateInstanceTypes": [shape]}
    served.store.write(lambda tx: resources.create(tx, Ref("pool", "old"), {"tiers": [tier]}))
    assert served.get("pools/old")["spec"]["tiers"][0]["name"] == "Spot Tier"
    assert served.patch("pools/old", {"spec": {"tiers": [{**tier, "maxNodes": 2}]}}).status_code == 200
    changed = served.patch("pools/old", {"spec": {"tiers": [{**tier, "region": "eu central"}]}})
    assert causes(changed) == [(None, "spec.tiers[0].region", 'expected a name without spaces, got "eu central"')]
    created = served.apply(a_document("pool", "new", {"tiers": [tier]}))
    assert [field for _, field, _ in causes(created)] == [
        "spec.tiers[0].name",
        "spec.tiers[0].region",
    ]


@pytest.mark.req("S6")
def test_apply_does_not_revert_an_autoscalers_change(served):
    """Lists are atomic: the manager that changes one item owns the whole list."""
    tier = {"name": "t", "kind": "aws", "scaleOut": "elastic", "candidateInstanceTypes": []}
    shape = {"instanceType": "m5", "totalCapacity": 2, "totalCores": 2}

    def pool(max_nodes: int, **more):
        tiers = [{**tier, "candidateInstanceTypes": [shape], "maxNodes": max_nodes, "machine": {"image": "ami-1"}}]
        return a_document("pool", "scaled", {"tiers": tiers, **more})

    assert served.apply(pool(2)).status_code == 200
    operations = [{"op": "replace", "path": "/spec/tiers/0/maxNodes", "value": 5}]
    served.patch("pools/scaled", operations, media="json-patch+json", fieldManager="autoscaler")
    for document in (pool(2), pool(2, maxRestartsPerHour=9)):
        (item,) = served.apply(document).json()["items"]
        assert (item["object"]["spec"]["tiers"][0]["maxNodes"], item["kept"][0]["manager"]) == (5, "autoscaler")
    (item,) = served.apply(pool(3)).json()["items"]
    assert item["object"]["spec"]["tiers"][0]["maxNodes"] == 3


def test_a_field_owned_by_another_manager_conflicts_unless_forced(served):
    served.apply(a_document(), fieldManager="first")
    served.patch("namespaces/default/bundles/ch-1", {"spec": {"priority": 7}}, fieldManager="ana")
    response = served.apply(a_document(spec=a_bundle(priority=5)))
    status = rejection(response, 409)
    assert status["reason"] == "Conflict"
    assert status["message"] == 'bundle "ch-1": spec.priority was set by ana'
    assert outcomes(served.apply(a_document(spec=a_bundle(priority=5)), force=True)) == [
        ("bundle", "ch-1", "configured")
    ]
    assert outcomes(served.apply(a_document(spec=a_bundle(priority=6)))) == [("bundle", "ch-1", "configured")]


@pytest.mark.req("B71")
def test_all_documents_are_checked_before_the_first_is_stored(served):
    broken = a_document(name="ch-2", spec=a_bundle(replica=3))
    unknown_pool = a_document(name="ch-3", spec=a_bundle(pool="nowhere"))
    before = latest_revision(served)
    response = served.apply(a_document(), broken, unknown_pool)
    assert causes(response) == [
        (1, "spec.replica", "unknown field spec.replica"),
        (2, "spec.pool", 'pool "nowhere" not found'),
    ]
    assert latest_revision(served) == before


def test_references_are_resolved_within_a_batch(served):
    bundle = a_document(spec={"pool": "fresh", "jobs": [{"jobName": "encode"}]})
    entry = a_job_entry()
    template = a_document("template", "encode", {"command": entry["command"], "requirements": entry["requirements"]})
    assert outcomes(served.apply(bundle, a_document("pool", "fresh"), template)) == [
        ("bundle", "ch-1", "created"),
        ("pool", "fresh", "created"),
        ("template", "encode", "created"),
    ]


@pytest.mark.req("B72")
def test_a_duplicate_document_is_rejected(served):
    response = served.apply(a_document(), a_document(name="ch-2"), a_document())
    assert causes(response) == [(2, "", "bundle/ch-1: defined twice (documents 1 and 3)")]


def test_a_required_field_that_no_template_supplies_is_rejected(served):
    response = served.apply(a_document(spec={"pool": "local", "jobs": [{"jobName": "encode", "requirements": {}}]}))
    assert set(causes(response)) == {
        (0, "spec.jobs[0].command", 'required (not provided by template "encode", which does not exist)'),
    }


def test_a_dry_run_returns_the_real_result_and_stores_nothing(served):
    before = latest_revision(served)
    assert outcomes(served.apply(a_document(), dryRun=True)) == [("bundle", "ch-1", "created")]
    created = served.client.post(f"{API}/namespaces/default/bundles", json=a_document(), params={"dryRun": "All"})
    assert (created.status_code, created.json()["metadata"]["generation"]) == (201, 1)
    assert latest_revision(served) == before
    served.apply(a_document())
    before = latest_revision(served)
    deleted = served.client.delete(f"{API}/namespaces/default/bundles/ch-1", params={"dryRun": "All"})
    assert (deleted.status_code, latest_revision(served)) == (200, before)


@pytest.mark.req("B92")
def test_create_update_and_preconditions(served):
    path = f"{API}/namespaces/default/bundles"
    created = served.client.post(path, json=a_document()).json()
    assert rejection(served.client.post(path, json=a_document()), 409)["reason"] == "AlreadyExists"
    changed = {**created, "spec": a_bundle(priority=1)}
    updated = served.client.put(f"{path}/ch-1", json=changed).json()
    assert updated["metadata"]["generation"] == 2
    status = rejection(served.client.put(f"{path}/ch-1", json={**changed, "spec": a_bundle(priority=2)}), 409)
    stale_version, current_version = created["metadata"]["resourceVersion"], updated["metadata"]["resourceVersion"]
    assert (
        status["message"]
        == f'bundle "ch-1" has changed since you read it (have {stale_version}, now {current_version})'
    )
    other = {**updated, "metadata": {**updated["metadata"], "uid": "another"}}
    assert (
        "has been deleted and recreated (have uid another"
        in rejection(served.client.put(f"{path}/ch-1", json=other), 409)["message"]
    )
    assert rejection(served.client.put(f"{path}/ch-2", json=a_document(name="ch-2")), 404)["message"] == (
        'bundle "ch-2" not found in project default'
    )


@pytest.mark.req("B51")
def test_server_managed_fields_are_ignored_with_a_warning(served):
    document = a_document(uid="mine", generation=7, creationTimestamp=None)
    response = served.client.post(f"{API}/namespaces/default/bundles", json={**document, "status": {"state": "broken"}})
    assert response.status_code == 201
    assert response.headers.get_list("warning") == [
        '299 - "metadata.generation is set by the server; the submitted value was ignored"',
        '299 - "status is set by the server; the submitted value was ignored"',
        '299 - "metadata.uid is ignored when a resource is created"',
    ]
    created = response.json()
    assert (created["metadata"]["generation"], created["status"]["state"]) == (1, "live")
    again = served.client.put(f"{API}/namespaces/default/bundles/ch-1", json=created)
    assert (again.headers.get_list("warning"), again.headers["rmctl-outcome"]) == ([], "unchanged")


@pytest.mark.parametrize(
    ("media", "body"),
    [
        ("merge-patch+json", {"spec": {"priority": 9}}),
        ("strategic-merge-patch+json", {"spec": {"priority": 9, "$setElementOrder/jobs": []}}),
        ("json-patch+json", [{"op": "add", "path": "/spec/priority", "value": 9}]),
    ],
)
def test_every_patch_type_updates_the_spec(served, media, body):
    served.apply(a_document())
    response = served.patch("namespaces/default/bundles/ch-1", body, media)
    assert (response.status_code, response.json()["spec"]["priority"]) == (200, 9)


def test_an_apply_patch_creates_the_resource_and_requires_a_field_manager(served):
    path = f"{API}/namespaces/default/bundles/ch-1"
    text = (
        "apiVersion: rmctl/v1\nkind: bundle\nmetadata: {name: ch-1}\nspec:\n  pool: local\n  jobs:\n"
        "  - {jobName: web, command: [sleep, '9'], requirements: {requiredCapacity: 0.5, onRuntimeFailure: drop}}\n"
    )
    headers = {"Content-Type": "application/apply-patch+yaml"}
    assert rejection(served.client.patch(path, content=text, headers=headers), 400)["message"] == (
        "fieldManager: required for an apply patch"
    )
    created = served.client.patch(path, content=text, headers=headers, params={"fieldManager": "flux"})
    assert (created.status_code, created.json()["spec"]["jobs"][0]["command"]) == (201, ["sleep", "9"])
    again = served.client.patch(path, content=text, headers=headers, params={"fieldManager": "flux"})
    assert (again.status_code, again.headers["rmctl-outcome"]) == (200, "unchanged")


def test_lenient_validation_drops_unknown_fields(served):
    document = a_document(spec=a_bundle(a_job_entry(colour="red"), replica=3))
    path = f"{API}/namespaces/default/bundles"
    rejection(served.client.post(path, json=document), 422)
    created = served.client.post(path, json=document, params={"fieldValidation": "Warn"})
    assert (created.status_code, created.json()["spec"]) == (201, a_bundle())
    assert created.headers.get_list("warning") == [
        '299 - "unknown field spec.jobs[0].colour"',
        '299 - "unknown field spec.replica"',
    ]


@pytest.mark.req("B91")
def test_delete_honours_preconditions_and_dry_run(served):
    path = f"{API}/namespaces/default/bundles/ch-1"
    created = served.client.post(f"{API}/namespaces/default/bundles", json=a_document()).json()
    wrong = {"preconditions": {"uid": "another"}}
    status = rejection(served.client.request("DELETE", path, json=wrong), 409)
    assert (
        status["message"]
        == f'bundle "ch-1": has been deleted and recreated (have uid another, now {created["metadata"]["uid"]})'
    )
    deleted = served.client.request("DELETE", path, json={"kind": "DeleteOptions", "dryRun": ["All"]})
    assert deleted.status_code == 200
    deleted = served.client.delete(path).json()
    assert (deleted["status"], deleted["details"]["uid"]) == ("Success", created["metadata"]["uid"])
    assert rejection(served.client.delete(path), 404)["reason"] == "NotFound"


def test_a_pool_in_use_is_not_deleted(served):
    served.apply(a_document())
    status = rejection(served.client.delete(f"{API}/pools/local"), 409)
    assert status["message"] == 'pool "local": is in use by bundle/ch-1'


def test_users_cannot_set_system_labels(served):
    response = served.apply(a_document(labels={"rmctl/bundle": "x"}))
    assert causes(response) == [(0, "metadata.labels.rmctl/bundle", "the rmctl/ prefix is reserved for system labels")]


def test_users_cannot_remove_system_labels(served):
    system_labels, user_labels = {"rmctl/driver.process": "1"}, {"a": "b"}
    served.store.write(
        lambda tx: resources.create(tx, Ref("node", "n"), {"pool": "local"}, labels={**system_labels, **user_labels})
    )
    for labels in ({"rmctl/driver.process": None}, None):
        status = rejection(served.patch("nodes/n", {"metadata": {"labels": labels}}), 422)
        assert (
            "metadata.labels.rmctl/driver.process: the rmctl/ prefix is reserved for system labels" in status["message"]
        )
    assert served.patch("nodes/n", {"metadata": {"labels": {"a": None}}}).status_code == 200
    assert served.get("nodes/n")["metadata"]["labels"] == system_labels


def test_a_job_can_only_be_created_by_its_bundle(served):
    document = a_document("job", "ch-1/primary/web", {})
    status = rejection(served.apply(document), 403)
    assert status["message"] == 'job "ch-1/primary/web": jobs can only be created by bundle/ch-1'


@pytest.mark.req("B17")
def test_specs_and_request_bodies_have_size_limits(served):
    padding = "x" * (1024 * 1024)
    status = rejection(served.apply(a_document(spec=a_bundle(a_job_entry(parameters={"p": padding})))), 422)
    assert "bytes, limit is 1048576 (1 MiB)" in status["message"]
    huge = served.client.post(
        f"{API}/batch", content=b"[" + b" " * (5 * 1024 * 1024), headers={"Content-Type": "application/json"}
    )
    assert rejection(huge, 413)["reason"] == "RequestEntityTooLarge"


@pytest.mark.req("T14", "CX7")
def test_resources_with_the_same_name_are_isolated_by_project(served):
    """Writes, lists, events and deletions are scoped to their project, and an unused project is empty."""
    served.apply(a_document(namespace="red"), a_document(namespace="blue", spec=a_bundle(priority=5)))
    red, blue = (served.get(f"namespaces/{project}/bundles/ch-1") for project in ("red", "blue"))
    assert red["metadata"]["uid"] != blue["metadata"]["uid"]
    assert outcomes(served.apply(a_document(namespace="red", spec=a_bundle(priority=7)))) == [
        ("bundle", "ch-1", "configured")
    ]
    assert served.get("namespaces/blue/bundles/ch-1") == blue
    assert served.client.delete(f"{API}/namespaces/red/bundles/ch-1").status_code == 200
    seen = {
        project: [
            (record["kind"], record["project"])
            for path in ("events", "queue")
            for record in served.get(path, project=project)["items"]
            if record["name"] == "ch-1"
        ]
        for project in ("red", "blue", "films")
    }
    assert {project: set(records) for project, records in seen.items()} == {
        "red": {("bundle", "red")},
        "blue": {("bundle", "blue")},
        "films": set(),
    }
    assert ("deletionTimestamp" in blue["metadata"], served.get("namespaces/blue/bundles/ch-1")) == (False, blue)
    assert served.client.get(f"{API}/namespaces/films/bundles/ch-1").status_code == 404
    for plural in ("bundles", "jobs", "templates"):
        assert served.get(f"namespaces/films/{plural}")["items"] == []


@pytest.mark.req("T14")
def test_lists_support_selectors_and_pagination(served):
    names = [f"ch-{number}" for number in range(5)]
    served.apply(*(a_document(name=name, labels={"parity": str(int(name[-1]) % 2)}) for name in names))
    page = served.get("bundles", limit=2)
    assert ([item["metadata"]["name"] for item in page["items"]], page["metadata"]["remainingItemCount"]) == (
        names[:2],
        3,
    )
    rest = served.get("bundles", limit=10, **{"continue": page["metadata"]["continue"]})
    assert [item["metadata"]["name"] for item in rest["items"]] == names[2:]
    assert rest["metadata"] == {"resourceVersion": page["metadata"]["resourceVersion"]}
    odd = served.get("namespaces/default/bundles", labelSelector="parity=1")
    assert [item["metadata"]["name"] for item in odd["items"]] == ["ch-1", "ch-3"]
    by_name = served.get("bundles", fieldSelector="metadata.name=ch-4")
    assert [item["metadata"]["name"] for item in by_name["items"]] == ["ch-4"]
    assert served.get("namespaces/films/bundles")["items"] == []


@pytest.mark.parametrize(
    ("query", "message"),
    [
        ({"limit": "-1"}, 'limit: expected a non-negative integer, got "-1"'),
        ({"limit": "1000000000"}, "limit: must be at most 10000"),
        ({"continue": "garbage"}, "continue: the token is not valid for this query"),
        ({"resourceVersion": "abc"}, 'resourceVersion: expected a non-negative integer, got "abc"'),
        ({"resourceVersion": "0x10"}, 'resourceVersion: expected a non-negative integer, got "0x10"'),
        ({"labelSelector": "env in ("}, "selector: column 9: expected ')'"),
        ({"fieldSelector": "spec.pool=x"}, None),
        ({"dryRun": "Some"}, None),
    ],
)
@pytest.mark.req("B42", "B47", "B48")
def test_invalid_queries_are_rejected(served, query, message):
    if "dryRun" in query:
        response = served.client.post(f"{API}/bundles", json=a_document(), params=query)
    else:
        response = served.client.get(f"{API}/bundles", params=query)
    actual = rejection(response, 400)["message"]
    assert message in (None, actual)


@pytest.mark.req("B47")
def test_a_continue_token_from_another_list_is_rejected(served):
    served.apply(*(a_document(name=f"ch-{number}") for number in range(3)))
    token = served.get("bundles", limit=1)["metadata"]["continue"]
    response = served.client.get(f"{API}/jobs", params={"continue": token})
    assert rejection(response, 400)["message"] == "continue: the token is not valid for this query"


@pytest.mark.req("B34")
def test_paths_are_not_decoded_or_normalized(served):
    served.apply(a_document())
    for path in ("bundles/ch%2d1", "bundles/a%2fb", "bundles/..%2f..%2fetc", "nothing/x"):
        rejection(served.client.get(f"{API}/namespaces/default/{path}"), 404)
    assert rejection(served.client.put(f"{API}/bundles"), 405)["reason"] == "MethodNotAllowed"
    assert rejection(served.client.get("/nowhere"), 404)["message"] == "path not found: /nowhere"


def test_tables_warn_about_bundles_queued_in_a_large_apply() -> None:
    table = {"Accept": "application/json;as=Table;v=v1;g=meta.k8s.io"}
    with serving() as served:
        served.put_pool()

        def warning(path, headers=table):
            return served.client.get(f"{API}/{path}", headers=headers).raise_for_status().headers.get("Warning", "")

        served.apply(a_document())
        assert warning("bundles") == ""
        served.apply(*(a_document(name=f"b{number}") for number in range(40)))
        assert "`rmctl reconcile bundle/NAME`" in warning("bundles") == warning("namespaces/default/jobs")
        assert warning("bundles/b39") == (
            '299 - "bundle/b39 is queued in a large apply, with 8 bundles still to start; '
            'run `rmctl reconcile bundle/b39` to start it now"'
        )
        assert {*map(warning, ("bundles/b0", "namespaces/other/bundles", "pools")), warning("bundles", {})} == {""}
