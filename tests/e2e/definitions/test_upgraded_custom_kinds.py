"""Custom kinds from the first release keep working now that `alert`, `migration` and `spare-pool` are built in."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator

import httpx2
import pytest

from rmctl.cli.main import main
from rmctl.testing import Trial
from tests.support.cli_runs import CliResult, Rmctl
from tests.support.fleet import Fleet, a_fleet
from tests.support.released_data import forgetting_kinds, unpack, write_definition
from tests.support.waiting import until

API = "/apis/rmctl/v1/namespaces/default"
Apply = Callable[..., CliResult]


@pytest.fixture(scope="module")
def fleet() -> Iterator[Fleet]:
    with a_fleet() as upgraded:
        unpack("custom-kinds-0005", upgraded.directory)
        upgraded.cwd = upgraded.directory / "project"
        for kind in ("alert", "migration", "spare-pool", "mig"):
            write_definition(upgraded.cwd, kind)
        assert upgraded.server().line.startswith("rmctl server ready")
        yield upgraded


@pytest.fixture
def rmctl(fleet: Fleet, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Rmctl:
    monkeypatch.setenv("RMCTL_CONFIG", fleet.environment["RMCTL_CONFIG"])
    return lambda *args: CliResult(
        main(["--server", f"unix:{fleet.directory}/rmctl.sock", *args]), *capsys.readouterr()
    )


@pytest.fixture
def apply(fleet: Fleet, rmctl: Rmctl) -> Apply:
    def run(kind: str, name: str, spec: object, *flags: str) -> CliResult:
        file = fleet.directory / "manifest.json"
        file.write_text(json.dumps(a_manifest(kind, name, spec)))
        return rmctl("apply", "-f", str(file), *flags)

    return run


@pytest.fixture
def http(fleet: Fleet) -> Iterator[httpx2.Client]:
    transport = httpx2.HTTPTransport(uds=str(fleet.directory / "rmctl.sock"), verify=False)
    with httpx2.Client(transport=transport, base_url="http://rmctl", timeout=60) as client:
        yield client


def a_manifest(kind: str, name: str, spec: object) -> dict[str, object]:
    return {"apiVersion": "rmctl/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}


@pytest.mark.parametrize("kind", ["alert", "migration"])
def test_the_old_commands_and_manifests_reach_the_custom_kind(rmctl: Rmctl, apply: Apply, kind: str) -> None:
    assert f"custom-{kind}/one" in rmctl("get", f"{kind}s").out
    assert rmctl("why", f"{kind}/one").code == 0
    assert apply(kind, "one", {"text": "hi"}, "--wait").out.startswith(f"custom-{kind}/one configured\n")
    assert rmctl("get", f"{kind}/one", "-o", "jsonpath={.status.length}").out == "2\n"
    effects = json.loads(rmctl("effects", "-o", "json").out)["items"]
    assert sorted(effect["key"] for effect in effects if effect["key"].startswith(kind)).count(f"{kind}:2") == 1
    assert rmctl("delete", f"{kind}/one").out == f"custom-{kind}/one deleted\n"


def test_the_old_paths_reach_the_custom_kind(http: httpx2.Client) -> None:
    """The built-in kind with this name is not scoped to a project."""
    listed = {resource["name"]: resource["namespaced"] for resource in http.get("/apis/rmctl/v1").json()["resources"]}
    assert (listed["spare-pools"], listed["custom-spare-pools"], listed["builtin-spare-pools"]) == (True, True, False)
    assert http.post(f"{API}/spare-pools", json=a_manifest("spare-pool", "two", {"text": "a"})).status_code == 201
    assert [item["metadata"]["name"] for item in http.get(f"{API}/spare-pools").json()["items"]] == ["one", "two"]
    assert http.get("/apis/rmctl/v1/events", params={"for": "spare-pool/two"}).json()["items"]
    assert http.get("/apis/rmctl/v1/builtin-spare-pools").json()["items"] == []


def test_the_built_in_kind_has_a_prefix(rmctl: Rmctl, apply: Apply) -> None:
    assert apply("builtin-alert", "ops", {"to": [{"mail": "ops@example.org"}]}).out == "alert/ops created\n"
    assert rmctl("get", "builtin-alerts", "-o", "name").out == "alert/ops\n"
    assert rmctl("get", "resources", "-o", "name").out.split().count("alert/ops") == 1
    assert rmctl("delete", "builtin-alert/ops").code == 0


def test_commands_that_use_a_built_in_kind_still_reach_it(rmctl: Rmctl) -> None:
    rejected = rmctl("migrate", "shop/web")
    assert rejected.code == 3
    assert "shop/primary/web" in rejected.err


def test_a_custom_kind_may_have_the_short_name_of_a_newer_kind(rmctl: Rmctl, apply: Apply) -> None:
    assert apply("mig", "one", {"text": "a"}).out == "mig/one created\n"
    assert rmctl("get", "mig", "-o", "name").out == "mig/one\n"


def test_a_schedule_enqueues_the_custom_kind(rmctl: Rmctl, apply: Apply) -> None:
    apply("schedule", "noon", {"cron": "0 12 * * *", "wakes": [{"kind": "spare-pool", "key": "one"}]}, "--wait")
    assert re.search(r"will next reconcile 1 resource at \S+Z\n\Z", rmctl("get", "schedule/noon").out)


def test_a_definition_file_shadows_a_built_in_kind_only_while_it_exists(fleet: Fleet, http: httpx2.Client) -> None:
    def kind_of_list() -> str:
        return str(http.get(f"{API}/drains").json()["kind"])

    built_in = kind_of_list()
    path = write_definition(fleet.directory / "project", "drain")
    until(kind_of_list, lambda kind: kind.startswith("custom-drain"))
    path.unlink()
    until(kind_of_list, lambda kind: kind == built_in)


def test_a_definitions_own_tests_still_pass(fleet: Fleet) -> None:
    with forgetting_kinds(), Trial(write_definition(fleet.directory / "tests", "alert")) as trial:
        trial.apply("one", {"text": "hello"})
        trial.run()
        assert (trial.get("one").ready, [effect.key for effect in trial.effects("one")]) == (True, ["alert:1"])
