"""A bundle or node service may omit its pool, its capacity and its failure policy."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from rmctl.cli.main import main
from tests.support.cli_runs import CliResult
from tests.support.fleet import Fleet, a_fleet
from tests.support.waiting import until

SHORT = """\
apiVersion: rmctl/v1
kind: bundle
metadata: {name: NAME}
spec:
  jobs:
    - jobName: web
      command: [sleep, "1000"]
"""
Rmctl = Callable[..., CliResult]


@pytest.fixture(scope="module")
def fleet() -> Iterator[Fleet]:
    with a_fleet() as fleet:
        settings = fleet.directory / "server.toml"
        settings.write_text("experimental.nodeServices = true\n")
        fleet.server("--config", str(settings))
        fleet.agent("node-s", "--capacity", "4")
        yield fleet


@pytest.fixture
def rmctl(fleet: Fleet, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Rmctl:
    """Runs the CLI in this process; `manifest` is passed with -f."""
    monkeypatch.setenv("RMCTL_CONFIG", str(tmp_path / "no-contexts.toml"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))

    def run(*args: str, manifest: str = "", code: int = 0) -> CliResult:
        (tmp_path / "manifest.yaml").write_text(manifest)
        file = ("-f", str(tmp_path / "manifest.yaml")) if manifest else ()
        result = CliResult(
            main(["--server", f"unix://{fleet.directory}/rmctl.sock", *args, *file]), *capsys.readouterr()
        )
        assert result.code == code, result
        return result

    return run


def short(name: str) -> str:
    return SHORT.replace("NAME", name)


def a_manifest(kind: str, name: str, **spec: Any) -> str:
    return json.dumps({"apiVersion": "rmctl/v1", "kind": kind, "metadata": {"name": name}, "spec": spec})


def read(rmctl: Rmctl, target: str) -> dict[str, Any]:
    return json.loads(rmctl("get", target, "-o", "json").out)


def effective(rmctl: Rmctl, target: str, *fields: str) -> list[list[str]]:
    """Returns the value and source of each field."""
    rows = [re.split(r"  +", line.strip()) for line in rmctl("describe", "--effective", target).out.splitlines()]
    return [next(row[1:] for row in rows if row[0].startswith("spec.") and row[0].endswith(field)) for field in fields]


def test_the_short_manifest_runs_and_is_stored_as_written(rmctl: Rmctl) -> None:
    rmctl("validate", manifest=short("hello"))
    assert "node-s" in rmctl("plan", manifest=short("hello")).out
    rmctl("apply", "--wait", manifest=short("hello"))

    assert read(rmctl, "bundle/hello")["spec"] == {"jobs": [{"jobName": "web", "command": ["sleep", "1000"]}]}
    job = read(rmctl, "job/hello/primary/web")
    assert (job["status"]["phase"], job["spec"]["pool"]) == ("running", "default")
    assert job["spec"]["requirements"] == {"requiredCapacity": 0.1, "onRuntimeFailure": "avoidSpare"}
    assert rmctl("diff", manifest=short("hello")).out == ""
    for target in ("bundle/hello", "job/hello/primary/web"):
        assert effective(rmctl, target, ".pool", ".requiredCapacity", ".onRuntimeFailure", ".essential") == [
            [value, "default"] for value in ("default", "0.1", "avoidSpare", "true")
        ]
    assert re.search(r"^Pool +default ", rmctl("describe", "bundle/hello").out, re.MULTILINE)
    assert "bundle/hello" in rmctl("delete", "pool/default", code=3).err


def test_stating_a_default_and_omitting_it_again_restarts_nothing(rmctl: Rmctl) -> None:
    def instance() -> str:
        until(
            lambda: (
                (bundle := read(rmctl, "bundle/same"))["status"]["observedGeneration"]
                == bundle["metadata"]["generation"]
            )
        )
        return str(read(rmctl, "job/same/primary/web")["status"]["instanceId"])

    rmctl("apply", "--wait", manifest=short("same"))
    first = instance()
    requirements = {"requiredCapacity": 0.1, "onRuntimeFailure": "avoidSpare"}
    patch = {"spec": {"pool": "default", "jobs": [{"jobName": "web", "requirements": requirements}]}}
    rmctl("patch", "bundle/same", "--type", "strategic", "-p", json.dumps(patch))
    assert (read(rmctl, "bundle/same")["spec"]["pool"], instance()) == ("default", first)
    rmctl("undo", "bundle/same")
    assert ("pool" in read(rmctl, "bundle/same")["spec"], instance()) == (False, first)


def test_a_template_wins_over_a_default_even_if_the_entry_has_requirements(rmctl: Rmctl) -> None:
    rmctl("apply", manifest=a_manifest("template", "big", requirements={"requiredCapacity": 0.7, "requiredCores": 1}))
    entry = {"jobName": "big", "command": ["true"], "startMode": "manual", "requirements": {"requiredMemoryMiB": 8}}
    rmctl("apply", "--wait", manifest=a_manifest("bundle", "merged", jobs=[entry]))

    fields = (".requiredCapacity", ".onRuntimeFailure", ".requiredCores", ".requiredMemoryMiB")
    inherited = [["0.7", "template/big"], ["avoidSpare", "default"], ["0", "default"]]
    assert effective(rmctl, "bundle/merged", *fields) == [*inherited, ["8"]]
    assert effective(rmctl, "job/merged/primary/big", *fields) == [*inherited, ["8", "bundle/merged"]]


def test_selectors_find_logs_by_bundle_label_and_report_no_matches(rmctl: Rmctl) -> None:
    manifest = short("tagged").replace("name: tagged", "name: tagged, labels: {team: x}")
    rmctl("apply", "--wait", manifest=manifest.replace('[sleep, "1000"]', '[sh, -c, "echo up; exec sleep 1000"]'))
    assert until(lambda: rmctl("logs", "-l", "team=x").out) == "[tagged/primary/web] up\n"
    assert rmctl("logs", "-l", "team=y").err == "no jobs or bundles match team=y in project default\n"
    assert rmctl("get", "bundles", "-l", "team=y").err == "no bundles match team=y in project default\n"


def test_a_node_service_gets_the_same_defaults(rmctl: Rmctl) -> None:
    rmctl("apply", manifest=a_manifest("template", "ship", command=["sleep", "1000"]))
    rmctl("apply", "--wait", manifest=a_manifest("node-service", "ship", job={}))

    for target in ("node-service/ship", "job/ship/primary/node-s"):
        assert effective(rmctl, target, ".pool", ".requiredCapacity", ".onRuntimeFailure", ".command") == [
            ["default", "default"],
            ["0.1", "default"],
            ["avoidSpare", "default"],
            ["[sleep, 1000]", "template/ship"],
        ]


def test_effective_values_include_the_implicit_template_and_the_pools_restart_limit(rmctl: Rmctl) -> None:
    pool = read(rmctl, "pool/default")["spec"] | {"maxRestartsPerHour": 9}
    rmctl(
        "apply",
        manifest=a_manifest("pool", "strict", **pool, failurePolicies={"preferSpare": {"maxRestartsPerHour": 0}}),
    )
    rmctl("apply", manifest=a_manifest("template", "idle", command=["true"]))
    for name, pool_name, requirements, expected in (
        ("plain", "default", {}, ["6", "default"]),
        ("pooled", "strict", {}, ["9", "pool/strict"]),
        ("policy", "strict", {"onRuntimeFailure": "preferSpare"}, ["0", "pool/strict"]),
    ):
        entry = {"jobName": "idle", "startMode": "manual", "requirements": requirements}
        rmctl("apply", "--wait", manifest=a_manifest("bundle", name, pool=pool_name, jobs=[entry]))
        job = f"job/{name}/primary/idle"
        assert effective(rmctl, f"bundle/{name}", ".template", ".maxRestartsPerHour") == [["idle", "default"], expected]
        assert effective(rmctl, job, ".maxRestartsPerHour") == [expected]
        assert read(rmctl, job)["status"]["restarts"]["ceiling"] == int(expected[0])


def test_a_template_is_deleted_only_with_or_after_its_users(rmctl: Rmctl) -> None:
    template = a_manifest("template", "used", command=["true"])
    bundle = a_manifest("bundle", "user", jobs=[{"jobName": "used", "startMode": "manual"}])
    both = f"{bundle}\n---\n{template}"
    rmctl("apply", "--wait", manifest=both)
    for options in (("--dry-run", "server"), ()):
        assert "is in use by bundle/user" in rmctl("delete", "template/used", *options, code=3).err
    rmctl("delete", "template/used", "bundle/user", "--dry-run", "server")
    rmctl("delete", manifest=both)
    rmctl("apply", "--wait", manifest=both)
    rmctl("delete", "bundle/user", "template/used")
    rmctl("undo", "template/used")
    assert read(rmctl, "template/used")["spec"] == {"command": ["true"]}
