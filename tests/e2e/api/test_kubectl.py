"""Stock kubectl against a real server and a real node, through the kubeconfig that rmctl prints."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.bundle_manifest import a_bundle
from tests.support.cli_runs import CliResult
from tests.support.fleet import Fleet, a_fleet
from tests.support.waiting import until

pytestmark = pytest.mark.needs("kubectl")


class Kubectl:
    """Runs the installed kubectl against a real server with one node."""

    def __init__(self, fleet: Fleet) -> None:
        self.directory = fleet.directory
        self.rmctl = fleet.rmctl
        fleet.server("--http", "https://127.0.0.1:0")
        fleet.agent("node-k", "--capacity", "4", "--address", "127.0.0.1")
        config = fleet.rmctl("config", "kubeconfig")
        assert config.code == 0, config.err
        (self.directory / "kubeconfig").write_text(config.out)
        self.environment = {**os.environ, "KUBECONFIG": str(self.directory / "kubeconfig"), "HOME": str(self.directory)}

        version = json.loads(self.ok("version", "--client", "-o", "json"))["clientVersion"]
        self.minor = int(version["minor"].rstrip("+"))

    def __call__(self, *args: str, stdin: str = "") -> CliResult:
        result = subprocess.run(
            ["kubectl", *args], env=self.environment, input=stdin, capture_output=True, text=True, check=False
        )
        return CliResult(result.returncode, result.stdout, result.stderr)

    def ok(self, *args: str, stdin: str = "") -> str:
        result = self(*args, stdin=stdin)
        assert result.code == 0, result.err
        return result.out

    def apply(self, document: dict[str, Any], *flags: str) -> str:
        return self.ok("apply", *flags, "-f", "-", stdin=json.dumps(document))


@pytest.fixture(scope="module")
def kubectl() -> Iterator[Kubectl]:
    with a_fleet() as fleet:
        yield Kubectl(fleet)


def test_get_prints_the_servers_table_and_plain_values(kubectl):
    kubectl.apply(a_bundle("got", app="seen"))
    assert kubectl.ok("wait", "--for=condition=Ready", "bundle/got", "--timeout=60s") == (
        "bundle.rmctl/got condition met\n"
    )
    rows = [line.split() for line in kubectl.ok("get", "bundles", "-l", "app=seen", "-o", "wide").splitlines()]
    assert rows[0] == ["NAME", "READY", "REASON", "AGE", "WHERE", "DETAIL"]
    assert [row[:3] + row[4:] for row in rows[1:]] == [
        ["got", "True", "AllRunning", "default", *"1 of 1 job running".split()]
    ]
    assert kubectl.ok("get", "bd", "got", "-o", "jsonpath={.spec.pool}") == "default"
    assert kubectl.ok("get", "bundles", "-l", "app=other") == ""
    assert kubectl.ok("get", "jobs", "--no-headers", "-l", "rmctl/bundle=got").split()[:3] == [
        "got/primary/web",
        "True",
        "Running",
    ]
    everything = kubectl.ok("get", "all", "-o", "name").split()
    assert {"pool.rmctl/default", "node.rmctl/node-k", "bundle.rmctl/got"} <= set(everything)


def test_watch_streams_changes_until_it_is_terminated(kubectl):
    kubectl.apply(a_bundle("watched"))
    command = ["kubectl", "get", "bundle", "watched", "-w", "-o", 'jsonpath={.spec.priority}{"\\n"}']
    with subprocess.Popen(command, env=kubectl.environment, stdout=subprocess.PIPE, text=True) as watching:
        assert watching.stdout is not None
        seen = {watching.stdout.readline().strip()}
        kubectl.apply(a_bundle("watched", priority=7))
        while "7" not in seen:
            text = watching.stdout.readline()
            assert text, f"the watch ended after {seen}"
            seen.add(text.strip())
        watching.terminate()
    assert seen == {"0", "7"}


def test_apply_reports_created_unchanged_and_configured(kubectl):
    assert kubectl.apply(a_bundle("applied")) == "bundle.rmctl/applied created\n"
    before = kubectl.ok("get", "bundle", "applied", "-o", "jsonpath={.metadata.generation}")
    assert kubectl.apply(a_bundle("applied")) == "bundle.rmctl/applied unchanged\n"
    assert kubectl.apply(a_bundle("applied", priority=3), "--dry-run=server") == (
        "bundle.rmctl/applied configured (server dry run)\n"
    )
    assert kubectl.ok("get", "bundle", "applied", "-o", "jsonpath={.metadata.generation}") == before
    assert kubectl.apply(a_bundle("applied", priority=3)) == "bundle.rmctl/applied configured\n"
    assert kubectl.ok("get", "bundle", "applied", "-o", "jsonpath={.spec.priority}") == "3"


def test_a_patch_keeps_the_jobs_that_it_does_not_name(kubectl):
    """`kubectl patch` sends a strategic merge patch by default, and so does `kubectl apply` from 1.27 on."""
    both = a_bundle("patched")
    both["spec"]["jobs"].append({**both["spec"]["jobs"][0], "jobName": "db"})
    kubectl.apply(both)
    patch = {"spec": {"jobs": [{"jobName": "web", "command": ["sleep", "200000"]}]}}
    shown = ("get", "bundle", "patched", "-o", "jsonpath={range .spec.jobs[*]}{.jobName} {.command[1]} {end}")
    for patch_bundle in (
        lambda: kubectl.ok("patch", "bundle", "patched", "-p", json.dumps(patch)),
        lambda: kubectl.rmctl("patch", "bundle", "patched", "--type", "strategic", "--patch", json.dumps(patch)),
    ):
        kubectl.apply(both)
        patch_bundle()
        assert kubectl.ok(*shown) == "web 200000 db 100000 "
    kubectl.apply(a_bundle("patched"))
    assert kubectl.ok(*shown) == "web 100000 "


def test_server_side_apply_owns_fields(kubectl):
    def version() -> str:
        return kubectl.ok("get", "bundle", "owned", "-o", "jsonpath={.metadata.generation}")

    document = a_bundle("owned")
    assert kubectl.apply(document, "--server-side") == "bundle.rmctl/owned serverside-applied\n"
    first = version()
    assert kubectl.apply(document, "--server-side") == "bundle.rmctl/owned serverside-applied\n"
    assert version() == first
    other = {**document, "spec": {**document["spec"], "priority": 9}}
    rejected = kubectl("apply", "--server-side", "--field-manager=other", "-f", "-", stdin=json.dumps(other))
    assert (rejected.code, "spec.priority was set by kubectl" in rejected.err) == (1, True)
    kubectl.apply(other, "--server-side", "--field-manager=other", "--force-conflicts")
    assert kubectl.ok("get", "bundle", "owned", "-o", "jsonpath={.spec.priority}") == "9"


def test_server_side_apply_takes_over_fields_from_client_side_apply(kubectl):
    """As in Kubernetes, kubectl does not conflict with itself, and fields that are no longer applied are removed."""
    kubectl.apply(a_bundle("handed", priority=1, app="a", tier="b"))
    assert kubectl.apply(a_bundle("handed", priority=2, app="a"), "--server-side") == (
        "bundle.rmctl/handed serverside-applied\n"
    )
    assert kubectl.ok("get", "bundle", "handed", "-o", "jsonpath={.spec.priority} {.metadata.labels}") == (
        '2 {"app":"a"}'
    )
    assert kubectl.apply(a_bundle("handed", priority=2, app="a")) == "bundle.rmctl/handed unchanged\n"
    kubectl.ok("patch", "bundle", "handed", "--field-manager=other", "--type=merge", "-p", '{"spec": {"priority": 7}}')
    rejected = kubectl("apply", "--server-side", "-f", "-", stdin=json.dumps(a_bundle("handed", priority=3, app="a")))
    assert (rejected.code, "spec.priority was set by other" in rejected.err) == (1, True)


def test_can_i_is_answered_from_the_roles(kubectl):
    def can_i(*args: str) -> tuple[int, str]:
        result = kubectl("auth", "can-i", *args)
        return result.code, result.out.splitlines()[-1]

    viewer = kubectl.directory / "viewer"
    viewer.write_text(kubectl.rmctl("config", "kubeconfig", "--name", "looks", "--role", "viewer").out)
    assert can_i("create", "bundles") == (0, "yes")
    assert can_i("create", "jobs.rmctl") == (1, "no - jobs do not support create")
    assert can_i("get", "/metrics") == (0, "yes")
    assert can_i("get", "bundles", f"--kubeconfig={viewer}") == (0, "yes")
    assert can_i("patch", "nodes", f"--kubeconfig={viewer}") == (
        1,
        'no - viewer "looks" may not cordon nodes: this requires the operator role',
    )


def test_can_i_lists_a_roles_permissions(kubectl):
    def rows(*args: str) -> dict[str, str]:
        lines = kubectl.ok("auth", "can-i", "--list", "--no-headers", *args).splitlines()
        return {line.split()[0]: line.rpartition("[")[2].rstrip("]") for line in lines}

    viewer = kubectl.directory / "lists"
    viewer.write_text(kubectl.rmctl("config", "kubeconfig", "--name", "lists", "--role", "viewer").out)
    admin_rows, viewer_rows = rows(), rows(f"--kubeconfig={viewer}")
    assert (admin_rows["bundles.rmctl"], viewer_rows["bundles.rmctl"]) == (
        "get list watch create update patch delete",
        "get list watch",
    )
    assert (admin_rows["jobs.rmctl/exec"], "jobs.rmctl/exec" in viewer_rows) == ("create", False)
    assert (admin_rows["nodes"], viewer_rows["nodes"], viewer_rows["events"]) == (
        "get list watch patch",
        "get list watch",
        "list watch",
    )
    path = "/apis/authentication.k8s.io/v1/selfsubjectreviews"  # used by `kubectl auth whoami` since 1.28
    review = '{"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"}'
    response = json.loads(kubectl.ok("create", "--raw", path, "-f", "-", f"--kubeconfig={viewer}", stdin=review))
    assert response["status"]["userInfo"] == {"groups": ["viewer"], "username": "lists"}


def test_events_are_served_as_core_events(kubectl):
    kubectl.apply(a_bundle("reported"))
    listed = kubectl.ok(
        "get", "events", "--no-headers", "--field-selector", "involvedObject.name=reported"
    ).splitlines()
    assert ["Normal", "ResourceCreated", "bundle/reported", "created"] in [line.split()[1:5] for line in listed]
    selected = "involvedObject.kind=bundle,involvedObject.name=reported,involvedObject.apiVersion=rmctl/v1"
    by_field = ("get", "events", "--field-selector", selected)
    bundle_events = kubectl.ok(
        *(("events", "--for", "bundle/reported") if kubectl.minor >= 26 else by_field), "--no-headers"
    ).splitlines()
    assert {line.split()[3] for line in bundle_events} == {"bundle/reported"}
    assert "kubectl created generation 1" in kubectl.ok("describe", "bundle", "reported").partition("Events:")[2]
    assert "NodeStarted" in kubectl.ok("describe", "nodes.rmctl", "node-k").partition("Events:")[2]
    rejected = kubectl("get", "events", "--field-selector", "spec.x=y")
    assert (rejected.code, "cannot select by field" in rejected.err) == (1, True)


def test_events_are_watched(kubectl):
    command = ["kubectl", "get", "events", "-w", "--no-headers"]
    with subprocess.Popen(command, env=kubectl.environment, stdout=subprocess.PIPE, text=True) as watching:
        assert watching.stdout is not None
        assert watching.stdout.readline()
        kubectl.apply(a_bundle("seen-later"))
        while "bundle/seen-later" not in (text := watching.stdout.readline()):
            assert text, "the watch ended"
        watching.terminate()


def test_unsupported_kubernetes_features_fail_with_a_one_line_error(kubectl):
    assert "is running at" in kubectl.ok("cluster-info")
    assert kubectl.ok("get", "services") == ""
    assert "unschedulable" in kubectl.ok("get", "--raw", "/openapi/v3/api/v1")  # for `kubectl explain node.spec`
    for args, text in (
        (("get", "pods"), "doesn't have a resource type"),
        (("create", "namespace", "x"), "namespaces are projects" if kubectl.minor >= 26 else 'kind "Namespace"'),
        (("delete", "node", "node-k"), "kubectl delete nodes.rmctl NODE"),
        (("taint", "node", "node-k", "a=b:NoSchedule"), "patch nodes.rmctl for other fields"),
    ):
        rejected = kubectl(*args)
        assert (rejected.code, text in rejected.err, len(rejected.err.splitlines())) == (1, True, 1), rejected.err


def test_core_nodes_share_labels_and_annotations_with_rmctl_nodes(kubectl):
    assert kubectl.ok("label", "node", "node-k", "rack=7") == "node/node-k labeled\n"
    kubectl.ok("annotate", "node", "node-k", "note=hello")
    shown = ("get", "nodes.rmctl", "node-k", "-o", "jsonpath={.metadata.labels.rack} {.metadata.annotations.note}")
    assert kubectl.ok(*shown) == "7 hello"
    assert kubectl.ok("get", "nodes", "-l", "rack=7", "-o", "name") == "node/node-k\n"
    kubectl.ok("label", "node", "node-k", "rack-")
    assert kubectl.ok(*shown) == " hello"
    rejected = kubectl("label", "node", "node-k", "rmctl/driver.process=9", "--overwrite")
    assert (rejected.code, "rmctl/" in rejected.err) == (1, True)


def test_a_bundles_jobs_cannot_be_orphaned(kubectl):
    kubectl.apply(a_bundle("owner"))
    until(lambda: kubectl("get", "job", "owner.primary.web").code == 0)
    rejected = kubectl("delete", "bundle", "owner", "--cascade=orphan")
    assert (rejected.code, "such as job/owner/primary/web" in rejected.err) == (1, True)
    assert kubectl.ok("delete", "bundle", "owner", "--cascade=foreground") == 'bundle.rmctl "owner" deleted\n'


def test_prune_and_force_replace(kubectl):
    names = ("kept", "pruned")
    directory = kubectl.directory / "pruning"
    directory.mkdir()
    for name in names:
        (directory / f"{name}.json").write_text(json.dumps(a_bundle(name, app="pruning")))
    kubectl.ok("apply", "-f", str(directory))
    (directory / "pruned.json").unlink()
    allowlist = "--prune-allowlist" if kubectl.minor >= 26 else "--prune-whitelist"
    allowed = ("--prune", "-l", "app=pruning", f"{allowlist}=rmctl/v1/bundle")
    assert (
        kubectl.ok("apply", *allowed, "-f", str(directory))
        == "bundle.rmctl/kept unchanged\nbundle.rmctl/pruned pruned\n"
    )
    uid = ("get", "bundle", "kept", "-o", "jsonpath={.metadata.uid}")
    before = kubectl.ok(*uid)
    kubectl.ok("replace", "--force", "-f", str(directory / "kept.json"))
    assert kubectl.ok(*uid) not in ("", before)


def test_scale_is_rejected_with_an_explanation(kubectl):
    kubectl.apply(a_bundle("scaled"))
    rejected = kubectl("scale", "bundle", "scaled", "--replicas=2")
    assert (rejected.code, "bundles cannot be scaled: they have no replicas" in rejected.err) == (1, True)


def test_diff_shows_what_apply_would_change(kubectl):
    kubectl.apply(a_bundle("different"))
    same = kubectl("diff", "-f", "-", stdin=json.dumps(a_bundle("different")))
    assert (same.code, same.out) == (0, "")
    other = kubectl("diff", "-f", "-", stdin=json.dumps(a_bundle("different", priority=5)))
    assert (other.code, "+  priority: 5" in other.out) == (1, True)


def test_describe_shows_the_conditions(kubectl):
    kubectl.apply(a_bundle("described"))
    kubectl.ok("wait", "--for=condition=Available", "bundle/described", "--timeout=60s")
    output = kubectl.ok("describe", "bundle", "described")
    assert [
        text
        for text in ("Name:         described", "Type:                  Ready", "PrimaryRunning")
        if text not in output
    ] == []
    assert "Kind:         job" in kubectl.ok("describe", "job", "described.primary.web")


def test_label_annotate_patch_and_explain(kubectl):
    kubectl.apply(a_bundle("marked"))
    assert kubectl.ok("label", "bundle", "marked", "tier=gold") == "bundle.rmctl/marked labeled\n"
    assert "tier" in kubectl.ok("get", "bundle", "marked", "-o", "jsonpath={.metadata.labels}")
    kubectl.ok("label", "bundle", "marked", "tier-")
    assert kubectl.ok("get", "bundle", "marked", "-o", "jsonpath={.metadata.labels}") in ("", "{}")
    assert kubectl.ok("annotate", "bundle", "marked", "note=hello") == "bundle.rmctl/marked annotated\n"
    assert kubectl.ok(
        "get", "bundle", "marked", "-o", "jsonpath={.metadata.labels}{.metadata.annotations.note}"
    ).endswith("hello")
    kubectl.ok("patch", "bundle", "marked", "--type=merge", "-p", '{"spec": {"priority": 4}}')
    kubectl.ok(
        "patch", "bundle", "marked", "--type=json", "-p", '[{"op": "test", "path": "/spec/priority", "value": 4}]'
    )
    assert "requiredCapacity" in kubectl.ok("explain", "bundle.spec.jobs.requirements")
    assert "jobName\t<string> -required-" in kubectl.ok("explain", "bundle.spec.jobs")
    listed = {line.split()[0] for line in kubectl.ok("api-resources", "--no-headers").splitlines()}
    assert {"bundles", "jobs", "nodes", "pools", "templates"} <= listed


def test_manifest_errors_name_the_field(kubectl):
    invalid = a_bundle("wrong")
    invalid["spec"]["jobs"][0]["requirements"]["onRuntimeFailure"] = "restrat"
    invalid["spec"]["prioritty"] = 1
    result = kubectl("apply", "-f", "-", stdin=json.dumps(invalid))
    assert (result.code, "prioritty" in result.err) == (1, True)  # older kubectl versions catch this client-side
    unvalidated = kubectl("apply", "--validate=false", "-f", "-", stdin=json.dumps(invalid))
    assert (unvalidated.code, "onRuntimeFailure" in unvalidated.err) == (1, True)
    assert kubectl("get", "bundle", "wrong").code == 1


def test_delete_waits_until_the_resource_is_gone(kubectl):
    kubectl.apply(a_bundle("deleted"))
    kubectl.ok("wait", "--for=condition=Ready", "bundle/deleted", "--timeout=60s")
    assert kubectl.ok("delete", "bundle", "deleted", "--timeout=60s") == 'bundle.rmctl "deleted" deleted\n'
    again = kubectl("get", "bundle", "deleted")
    assert (again.code, again.err) == (
        1,
        'Error from server (NotFound): bundle "deleted" not found in project default\n',
    )


def test_cordon_and_uncordon_work_on_core_nodes_and_drain_is_rejected(kubectl):
    assert kubectl.ok("cordon", "node-k") == "node/node-k cordoned\n"
    try:
        assert kubectl.ok("get", "node", "node-k", "--no-headers").split()[1] == "Ready,SchedulingDisabled"
        assert kubectl.ok("get", "nodes.rmctl", "node-k", "-o", "jsonpath={.spec.cordoned}") == "true"
        rejected = kubectl("drain", "node-k")
        assert (rejected.code, "use rmctl " in rejected.err, "drained" in rejected.out) == (1, True, False)
    finally:
        assert kubectl.ok("uncordon", "node-k") == "node/node-k uncordoned\n"
    assert kubectl.ok("get", "node", "node-k", "--no-headers").split()[1] == "Ready"


def test_uncordon_cancels_a_drain(kubectl):
    drain = {"apiVersion": "rmctl/v1", "kind": "drain", "metadata": {"name": "node-k"}, "spec": {"node": "node-k"}}
    kubectl.apply(drain)
    try:
        kubectl.ok("wait", "--for=condition=Schedulable=False", "nodes.rmctl/node-k", "--timeout=60s")
        assert kubectl.ok("get", "node", "node-k", "--no-headers").split()[1] == "Ready,SchedulingDisabled"
    finally:
        assert kubectl.ok("uncordon", "node-k") == "node/node-k uncordoned\n"
    kubectl.ok("wait", "--for=condition=Schedulable", "nodes.rmctl/node-k", "--timeout=60s")
    assert kubectl.ok("get", "node", "node-k", "--no-headers").split()[1] == "Ready"


def test_the_audit_log_names_kubectls_token(kubectl):
    kubectl.apply(a_bundle("signed"))
    output = kubectl.ok("get", "--raw", "/apis/rmctl/v1/events?for=bundle/signed")
    assert "kubectl created generation 1" in [event["message"] for event in json.loads(output)["items"]]


def test_a_kubeconfig_with_the_wrong_token_is_rejected(kubectl, tmp_path):
    text = Path(kubectl.environment["KUBECONFIG"]).read_text()
    token = next(line.split('"')[1] for line in text.splitlines() if "token:" in line)
    (tmp_path / "kubeconfig").write_text(text.replace(token, "x" * len(token)))
    result = kubectl("--kubeconfig", str(tmp_path / "kubeconfig"), "get", "bundles")
    assert (result.code, "provide credentials" in result.err or "logged in" in result.err) == (1, True)


def test_a_short_manifest_passes_validation_and_its_fields_are_described(kubectl: Kubectl) -> None:
    short = {**a_bundle("short"), "spec": {"jobs": [{"jobName": "web", "count": 2.0, "command": ["sleep", "1"]}]}}
    assert "created" in kubectl.apply(short, "--validate=true", "--dry-run=server")
    assert kubectl.ok("explain", "bundle.spec.update").count("How a change is rolled out.") == 1
