"""Wherever the server dies in an owner's life, no child is lost, orphaned or made twice."""

from __future__ import annotations

from collections import Counter
from contextlib import closing

import pytest

from rmctl.cli.client.transport.address import ServerAddress
from rmctl.cli.client.transport.http import ApiClient
from rmctl.cli.errors import CliError
from tests.crash.commits import Kill, a_killable_server
from tests.support.fleet import a_fleet
from tests.support.workflow_site import WorkflowSite

API = "/apis/rmctl/v1"
PROJECT = f"{API}/namespaces/default"
DATABASES = ["sqlite", pytest.param("postgres", marks=pytest.mark.needs("postgres"))]
TEAM = """
from secrets import token_hex
from rmctl import Spec, Status, resource_manager

class TeamSpec(Spec):
    members: dict[str, str]

class TeamStatus(Status):
    members: dict[str, str] = {}
    hint: str = ""

@resource_manager("team", spec=TeamSpec, status=TeamStatus)
def reconcile(ctx, team):
    password = ctx.secret(team.key, "password")
    children = [each for each in ctx.list("bundle") if each.owned and not each.deleting]
    stored = {each.name[-1]: each.spec["jobs"][0]["command"][0] for each in children}
    assert (stored, (password or "")[:5]) == (team.status.members, team.status.hint), "not stored together"
    password = password or token_hex()
    ctx.own("secret", team.key, {"password": password})
    for name, command in team.spec.members.items():
        job = {"jobName": "j", "command": [command], "startMode": "manual"}
        ctx.own("bundle", f"{team.key}-{name}", {"jobs": [job]})
    ctx.prune("bundle")
    return ctx.settled(TeamStatus(members=team.spec.members, hint=password[:5]))
"""
GENERATIONS = ({"a": "v1", "b": "v1"}, {"a": "v2", "b": "v1"}, {"a": "v2"})
"""A creation, an update and a prune. The deletion follows."""


class Lives:
    def __init__(self, client):
        self._client = client
        self._deleted = set()

    def advance(self, name):
        """Take the next step in an owner's life, and return True once it is gone."""
        try:
            teams = self._list("teams")
            if not teams and name in self._deleted:
                return True
            generation = teams[0]["metadata"]["generation"] if teams else 0
            conditions = teams[0]["status"]["conditions"] if teams else ()
            if teams and ("ChildrenReady", generation) not in [
                (c["reason"], c["observedGeneration"]) for c in conditions
            ]:
                return False
            if generation == len(GENERATIONS):
                self._deleted.add(name)
                self._client.send("DELETE", f"{PROJECT}/teams/{name}", {})
            else:
                team = {"apiVersion": "rmctl/v1", "kind": "team", "metadata": {"name": name}}
                team["spec"] = {"members": GENERATIONS[generation]}
                self._client.send("POST", f"{API}/batch", {"documents": [team]})
        except CliError as error:
            print(error)
        return False

    def check(self, name):
        assert self._list("bundles") + self._list("jobs") == []
        created, deleted = f"team/{name} created generation 1", "deleted"
        assert self._writes(f"bundle/{name}-a") == {created: 1, f"team/{name} applied generation 2": 1, deleted: 1}
        assert self._writes(f"bundle/{name}-b") == {created: 1, f"team/{name} requested the deletion": 1, deleted: 1}

    def _list(self, plural):
        return self._client.get(f"{PROJECT}/{plural}")["items"]

    def _writes(self, ref):
        writes = Counter()
        for event in self._client.get(f"{API}/events", {"for": ref, "project": "default"})["items"]:
            if event["type"] in ("AuditAppended", "ResourceDeleted"):
                writes[event["message"]] += event["count"]
        return writes


@pytest.fixture
def site(database):
    with a_fleet() as fleet:
        site = WorkflowSite([fleet], fleet.directory)
        site.define("team", TEAM)
        with a_killable_server(fleet, database, *site.flags) as site.server:
            yield site


@pytest.fixture
def lives(site):
    with closing(ApiClient(ServerAddress("unix", str(site.project / "rmctl.sock")))) as client:
        yield Lives(client)


@pytest.mark.slow
@pytest.mark.parametrize("database", ["sqlite"])
def test_a_kill_between_a_secrets_value_and_the_childrens_commit(site, lives):
    assert site.server.run(Kill("before", text="once-a"), lambda: lives.advance("once"))
    lives.check("once")


@pytest.mark.night
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("side", ["before", "after"])
@pytest.mark.parametrize("database", DATABASES)
def test_a_kill_at_every_commit(site, lives, side):
    kills = len([lives.check(name) for name in site.server.run_at_every_commit(side, lives.advance)]) - 1
    print(f"{kills} kills")
    assert kills >= 10
