"""Bare bundle names, names that a bundle shares with a kind, aliases, and old spellings of options."""

from __future__ import annotations

import pytest

from rmctl.cli.command_table import OLD_SPELLINGS
from tests.support.cli_objects import a_running_job, an_object
from tests.support.fake_api import ROOT, Response

PROJECT = f"{ROOT}/namespaces/default"


@pytest.fixture(autouse=True)
def _bundles(api):
    custom = [{"name": "pull-requests", "singularName": "pull-request", "shortNames": ["pr"]}]
    api.on(f"GET {ROOT}", Response({"resources": [*custom, {"name": "jobs", "singularName": "job"}]}))
    names = ("shop", "app", "webhook", "pr", "secrets", "queue")
    api.lists("bundles", *(an_object("bundle", name, ("True", "AllRunning", "")) for name in names))
    api.lists("jobs", a_running_job("pr/primary/host", "node-a", 7), a_running_job("migration/primary/run", "n", 8))
    for path in ("webhooks", f"{PROJECT}/pull-requests", f"{PROJECT}/secrets", "queue"):
        api.on(f"GET {path}", Response({"items": []}))


def requests(api, rmctl, line):
    """Return the output and the last request of a command."""
    api.requests.clear()
    return rmctl(*line.split()), api.requests[-1]


@pytest.mark.parametrize(
    "line",
    [
        "get {} -o name",
        "describe {} -o json",
        "history {}",
        "undo {}",
        "events {}",
        "events --for {}",
        "label {} a=b",
        "patch {} --patch a:",
        "pause {}",
        "resume {}",
        "reconcile {}",
        "get effects {}",
    ],
)
def test_a_bare_name_means_a_bundle(api, rmctl, line):
    assert requests(api, rmctl, line.format("app")) == requests(api, rmctl, line.format("bundle/app"))


def test_several_bare_names_mean_several_bundles(rmctl):
    assert rmctl("get", "shop", "app", "-o", "name").out == "bundle/shop\nbundle/app\n"


@pytest.mark.parametrize("line", ["history {}", "undo {}", "events {}"])
def test_a_deleted_bundle_needs_no_kind_either(api, rmctl, line):
    assert requests(api, rmctl, line.format("gone")) == requests(api, rmctl, line.format("bundle/gone"))


def test_wait_takes_the_bare_name_of_an_existing_or_deleted_bundle(api, rmctl):
    api.lists("bundles", an_object("bundle", "shop", ("True", "AllRunning", "")))
    assert rmctl("wait", "shop").out == "bundle/shop Ready\n"
    api.lists("bundles")
    assert rmctl("wait", "gone", "--for=delete").out == "bundle/gone deleted\n"


@pytest.mark.parametrize("line", ["delete shop", "wait gone", "wait deployment shop --for=delete", "pause gone"])
def test_a_guessed_kind_or_a_deletion_changes_nothing(api, rmctl, line):
    assert (rmctl(*line.split()).code, {request.method for request in api.requests}) == (2, {"GET"})


@pytest.mark.parametrize("name", ["webhook", "pr", "secrets", "queue"])
def test_get_prefers_the_kind_and_mentions_the_bundle(rmctl, name):
    result = rmctl("get", name)
    notice = f'A bundle is also named "{name}": rmctl get bundle/{name}'
    assert (result.code, result.err.splitlines()[0], "bundle/" in result.out) == (0, notice, False)
    assert rmctl("get", name, "-o", "json").err == ""


@pytest.mark.parametrize(
    ("line", "code", "hint"),
    [
        ("describe webhook", 2, '"webhook" is a kind; for the bundle of that name, write bundle/webhook'),
        ("undo pr", 2, '"pr" is a kind; for the bundle of that name, write bundle/pr'),
        ("label pr a=b", 2, '"pr" is a kind; for the bundle of that name, write bundle/pr'),
        ("why pr/host", 3, '"pr" is a kind; for the job in the bundle of that name, write job/pr/primary/host'),
    ],
)
def test_an_error_about_a_kind_mentions_the_bundle(rmctl, line, code, hint):
    result = rmctl(*line.split())
    assert (result.code, result.err.splitlines()[-1]) == (code, f"hint: {hint}")


def test_a_full_job_name_may_start_with_the_name_of_a_kind(rmctl):
    assert rmctl("get", "migration/primary/run", "-o", "name").out == "job/migration/primary/run\n"


def test_get_jobs_takes_the_names_of_bundles(api, rmctl):
    assert requests(api, rmctl, "get jobs shop app -l a=b -o name")[1].query == {
        "labelSelector": "rmctl/bundle in (shop,app),a=b"
    }


def test_a_custom_kind_wins_over_a_shortcut(api, rmctl):
    api.on(f"GET {ROOT}", Response({"resources": [{"name": "secrets", "singularName": "secret", "namespaced": False}]}))
    assert requests(api, rmctl, "get secrets")[1].path == f"{ROOT}/secrets"


@pytest.mark.parametrize(
    ("alias", "command"),
    [
        ("ps shop -o name", "get jobs shop -o name"),
        ("status shop -o name", "get bundle/shop -o name"),
        ("node cordon a --reason b", "cordon a --reason b"),
        ("node drain a --dry-run", "drain a --dry-run"),
        ("scale --replicas=2 shop/web --dry-run", "scale shop/web 2 --dry-run"),
        ("scale shop/web --replicas 2", "scale shop/web 2"),
        (
            "reserve a --vcpu 2 --gang 3 --end 2096-01-01T00:00:00Z",
            "reserve a --cpu 2 --gang 3 --until 2096-01-01T00:00:00Z",
        ),
    ],
)
def test_an_alias_does_the_same_as_its_command(api, rmctl, alias, command):
    assert requests(api, rmctl, alias) == requests(api, rmctl, command)


@pytest.mark.parametrize("command", OLD_SPELLINGS)
def test_old_spellings_are_neither_listed_nor_completed(rmctl, command):
    shown = {*rmctl(*command.split(), "--help").out.split(), *rmctl("complete", "--", f"rmctl {command} -").out.split()}
    assert shown & {*OLD_SPELLINGS[command], *OLD_SPELLINGS[command].values()} == set(OLD_SPELLINGS[command].values())


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("stat", "status"),
        ("help al", "all"),
        ("node li", "list"),
        ("node drain --for", "--force"),
        ("undo sho", "shop"),
        ("delete sho", ""),
    ],
)
def test_aliases_and_bare_names_are_completed(rmctl, line, expected):
    assert rmctl("complete", "--", f"rmctl {line}").out.strip() == expected
