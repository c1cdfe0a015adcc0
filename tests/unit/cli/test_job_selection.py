"""`logs -l` falls back to bundle labels and selects the bundles' jobs on the server."""

from __future__ import annotations

from rmctl.resources.selectors import parse
from tests.support.cli_objects import a_bundle
from tests.support.cli_runs import Rmctl
from tests.support.fake_api import FakeApi


def test_the_jobs_of_many_bundles_are_selected_by_label(api: FakeApi, rmctl: Rmctl) -> None:
    names = [f"b{number:02}" for number in range(70)]
    api.lists("jobs")
    api.lists("bundles", *(a_bundle(name, ("True", "AllRunning", "")) for name in names))
    rmctl("logs", "-l", "team=x")
    first, *rest = (parse(request.query["labelSelector"]) for request in api.sent("GET", "jobs"))
    assert (first, len(rest)) == (parse("team=x"), 2)
    assert [name for name in (*names, "other") for part in rest if part.matches({"rmctl/bundle": name})] == names
