"""Incidents that the real controllers have reported, as the CLI, the pages and alerts show them to each reader."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import httpx2
import pytest

from rmctl.api.http.services import Caller, Members
from rmctl.cli.main import main
from rmctl.controllers.fleet.status_index import StatusIndex
from rmctl.controllers.fleet.volumes import requests as volume_requests
from rmctl.resources.conditions import Cause, find
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job_fields.protection import PROTECTED_UNTIL
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import DISK_FULL, Deferred
from rmctl.store import effects, resources
from tests.support.builders import a_bundle, a_job_entry
from tests.support.elastic_fleet import ref_of
from tests.support.http_serving import API, serving
from tests.support.shop_volume import BACKUP, failing
from tests.support.traffic_fleet import TrafficFleet, traffic_fleet

pytestmark = pytest.mark.slow
CALLERS = {
    "admin": Caller("ada"),
    "lab": Caller("lee", "operator", frozenset({"lab"})),
    "ana": Caller("ana", "member", frozenset({"user--ana"})),
}
PG = "volume/shop/primary/pg_data"
MEMBERS = Members("lab", lambda name: name == "ana")
MAIL = {"to": [{"mail": "ops@example.org"}]}
DATABASE = a_job_entry("database", image="pg_data:1", container={"volumes": {"/data": "pg_data"}}, node="b")


@pytest.fixture
def fleet(tmp_path, clouds):
    with traffic_fleet(tmp_path, clouds) as instance:
        instance.secrets["default", "backups", "password"] = "hunter2"
        instance.set_up(3)
        yield instance


class Reader:
    def __init__(self, client: httpx2.Client, capsys: pytest.CaptureFixture[str]) -> None:
        self.client, self._capsys = client, capsys

    def get(self, path: str, who: str = "admin", accept: str = "application/json", **query: str) -> httpx2.Response:
        response = self.client.get(path, headers={"Authorization": f"Bearer {who}", "Accept": accept}, params=query)
        assert response.status_code == 200, response.text
        return response

    def rmctl(self, *args: str) -> list[str]:
        """Return the lines of standard error, and then those of standard output. Ages are masked."""
        self._capsys.readouterr()
        assert main(["--server", str(self.client.base_url).rstrip("/"), *args]) == 0
        output = self._capsys.readouterr()
        return without_ages(output.err + output.out).splitlines()

    def first_screen(self) -> tuple[str, str]:
        """Return the headline and the next step, which the overview and the CLI must agree on."""
        overview, page = self.get("/ui").json(), self.get("/ui", accept="text/html").text
        assert "`" not in page
        assert self.rmctl("get", "resources", "--problems")[0].replace(" (AGE)", "") == overview["sentence"]
        return overview["sentence"], overview["step"]


def without_ages(text: str) -> str:
    return re.sub(r"\((\d+[smh])+\)", "(AGE)", text)


@pytest.fixture
def reading(capsys, monkeypatch):
    monkeypatch.setenv("RMCTL_TOKEN", "admin")

    @contextmanager
    def serve(fleet: TrafficFleet) -> Iterator[Reader]:
        with (
            serving(store=fleet.store, now=lambda: fleet.clock.time, tokens=CALLERS, members=MEMBERS) as served,
            httpx2.Client(base_url=f"http://127.0.0.1:{served.port}", trust_env=False) as client,
        ):
            yield Reader(client, capsys)

    return serve


def deploy(fleet: TrafficFleet, name: str, *entries: Any, project: str = "default", **fields: Any) -> None:
    fleet.write(lambda tx: resources.create(tx, Ref("bundle", name, project), a_bundle(*entries, **fields)))
    fleet.advance(3)


def deploy_shop(fleet: TrafficFleet, **policy: Any) -> None:
    deploy(fleet, "shop", DATABASE, volumes=["pg_data"], persistentVolumes=True)
    fleet.apply(PG, {"backup": {**BACKUP, **policy}})


def deploy_site(fleet: TrafficFleet, project: str, *hosts: str) -> None:
    ports, routes = {"requiredHostPorts": ["8080/tcp"]}, [{"host": host} for host in hosts]
    deploy(fleet, "site", a_job_entry(node="c", requirements=ports, routes=routes), project=project)


def back_up(fleet: TrafficFleet, *, fails: bool) -> None:
    fleet.copy_result = failing(lambda _request: fails)
    fleet.write(lambda tx: volume_requests.begin(tx, ref_of(PG), "backup"))
    fleet.advance(3)


def lose(fleet: TrafficFleet, *nodes: str) -> None:
    for node in nodes:
        fleet.disconnect(node)
    fleet.advance(120, step=5)


def cause_of(fleet: TrafficFleet, name: str) -> str | None:
    cause = find(fleet.get(name).status.conditions, "Ready").cause
    return cause and " ".join(filter(None, (str(cause.ref), cause.reason)))


def roots(fleet: TrafficFleet) -> list[str]:
    with fleet.store.read() as tx:
        incidents = StatusIndex().read(tx).incidents(tx.now)
    return [str(root.ref) for incident in incidents for root in incident.roots]


def messages(fleet: TrafficFleet, alert: Ref) -> list[dict[str, Any]]:
    with fleet.store.read() as tx:
        return [record.request for record in effects.list_of(tx, resources.get(tx, alert).uid)]


def test_dead_nodes_lead_every_view(fleet, reading):
    fleet.write(lambda tx: resources.replace(tx, resources.get(tx, ref_of("node/a")), labels={"edge": "yes"}))
    fleet.apply("edge/default", {"nodes": "edge=yes"})
    deploy_shop(fleet, stop=True)  # so that there is no first backup
    deploy_site(fleet, "default", "a.example.org", "b.example.org")
    lose(fleet, "a", "b")
    chain = ("bundle/shop", "job/shop/primary/database", PG, "node/b")
    assert [cause_of(fleet, name) for name in chain] == [*chain[1:], None]
    with reading(fleet) as reader:
        assert reader.first_screen() == (
            "a and b are lost. shop has no database, and 2 routes are down.",
            "rmctl why node/a",
        )
        assert "label one" not in "\n".join(reader.rmctl("get", "edges"))
        why = reader.rmctl("why", "bundle/shop")
        assert why[0] == "b is lost (AGE). shop has no database."
        advice = "\n".join(reader.rmctl("why", PG))
        assert advice.count("volume restore") == advice.count("to find a backup for `rmctl volume restore") == 1


def test_a_full_disk_is_named_although_its_node_is_connected(fleet, reading):
    fleet.refusal = lambda _agent, _start: Deferred("No space left on device", 30, DISK_FULL)
    deploy(fleet, "site", a_job_entry(node="a"))
    with reading(fleet) as reader:
        assert reader.first_screen() == ("a has a full disk. site has no web.", "rmctl why job/site/primary/web")
    fleet.refusal = lambda _agent, _start: None
    fleet.advance(35, step=5)
    assert (cause_of(fleet, "job/site/primary/web"), cause_of(fleet, "bundle/site")) == (None, None)


def test_a_full_disk_leads_from_the_job_to_the_remedy(fleet):
    error = "No space left on device: /var/lib/rmctl/jobs"
    fleet.refusal = lambda _agent, _start: Deferred(error, 30, DISK_FULL)
    deploy(fleet, "site", a_job_entry(node="a"))
    job, node = fleet.why("job/site/primary/web"), fleet.why("node/a")
    assert (job.headline, job.steps) == (
        f"job/site/primary/web cannot start on a until space is freed on its disk: {error}",
        ("rmctl why node/a",),
    )
    assert (node.headline, node.steps) == (
        f"node/a has a full disk: {error}",
        ("rmctl cordon a   # keeps new jobs away until you have freed space",),
    )
    assert "is accepting new jobs" not in str(node.sections)
    assert "disk" not in fleet.why("node/b").headline
    fleet.refusal = lambda _agent, _start: None
    fleet.advance(35, step=5)
    assert fleet.why("node/a").headline.startswith("node/a is connected")


def test_a_bundle_is_called_down_only_if_none_of_its_jobs_is_running(fleet, reading):
    huge = {"requiredCapacity": 99}
    small = a_job_entry(requirements={"requiredCapacity": 0.1})
    deploy(fleet, "shop", small, a_job_entry("thumbnails", requirements=huge))
    with reading(fleet) as reader:
        assert reader.first_screen()[0] == "shop/primary/thumbnails is waiting for a node. shop has no thumbnails."
        deploy(fleet, "blog", small, a_job_entry("blog", requirements=huge))
        assert reader.first_screen()[0].endswith(". blog is partly down, and shop has no thumbnails.")
        deploy(fleet, "sho", a_job_entry(requirements=huge))
        assert reader.first_screen()[0].endswith(". 1 bundle is down, and 2 bundles are partly down.")


def test_an_update_that_waits_for_a_protection_is_mentioned_and_its_job_is_counted(fleet, reading):
    deploy(fleet, "news")
    until = {PROTECTED_UNTIL: rfc3339(round(fleet.clock.time + 3600))}
    fleet.write(lambda tx: resources.replace(tx, resources.get(tx, ref_of("bundle/news")), annotations=until))
    fleet.apply("bundle/news", {"jobs": [a_job_entry(command=["changed"])]})
    fleet.advance(3)
    with reading(fleet) as reader:
        overview = reader.get("/ui").json()
    assert [overview[field] for field in ("sentence", "lead", "step")] == [
        "Everything is healthy: 1 job is running on 3 nodes.",
        "The update of bundle/news is waiting for a protection to end.",
        "rmctl why bundle/news",
    ]
    assert (overview["figures"][0]["number"], overview["figures"][0]["note"]) == ("1", "of 1 desired")


def test_the_overview_names_what_is_being_updated(fleet, reading):
    fleet.becomes_ready = False
    deploy(fleet, "api", a_job_entry(count=2))
    with reading(fleet) as reader:
        overview = reader.get("/ui").json()
    assert (overview["sentence"], overview["step"]) == ("bundle/api is being updated.", "rmctl why bundle/api")


def test_a_restore_is_named_and_has_its_own_age(fleet, reading):
    deploy_shop(fleet)
    back_up(fleet, fails=False)
    fleet.agents["b"].copies.by_name.clear()
    fleet.agents["b"].report_copies()
    fleet.advance(50, step=10)
    fleet.copy_result = lambda _agent, _command: Deferred("busy", 30)
    began = fleet.clock.time
    fleet.write(lambda tx: volume_requests.begin(tx, ref_of(PG), "restore"))
    fleet.advance(2)
    with reading(fleet) as reader:
        overview = reader.get("/ui").json()
        assert overview["sentence"].startswith(f"{PG} is being restored.")
        ages = [overview["causes"][0]["since"], reader.get(f"/ui/{PG}").json()["since"]]
    assert ages == pytest.approx([began, began], abs=0.001, rel=0)


def test_a_lost_node_says_what_waits_for_the_declaration(fleet, reading):
    lose(fleet, "a")
    message = (
        "has stopped sending heartbeats. Restart its agent, or run `rmctl node lost a` if it will not return: "
        "its volumes and its jobs with `onDisconnect: hold` wait for that declaration"
    )
    with reading(fleet) as reader:
        assert reader.get("/ui").json()["causes"][0]["detail"] == message
        assert reader.get("/ui/node/a").json()["line"]["detail"] == message


def test_a_deleted_secret_is_named_once_a_job_needs_it(fleet, reading):
    fleet.secrets["default", "db", "password"] = "hunter2"
    deploy(fleet, "site", a_job_entry(secretEnv={"PASSWORD": {"secret": "db", "key": "password"}}))
    del fleet.secrets["default", "db", "password"]
    fleet.exit("job/site/primary/web", 1)
    fleet.advance(5)
    with reading(fleet) as reader:
        assert reader.first_screen() == (
            "secret/db is missing or incomplete. site has no web.",
            "rmctl why job/site/primary/web",
        )
        assert "<code>rmctl secret set db password</code>" in reader.get("/ui", accept="text/html").text
    why = fleet.why("job/site/primary/web")
    assert why.headline.startswith("job/site/primary/web cannot start on ")
    assert why.steps == ("rmctl secret set db password",)


def test_a_bad_release_is_named_and_ranks_after_a_dead_bundle(fleet, reading):
    deploy(fleet, "site", a_job_entry(count=3))
    fleet.becomes_ready = False
    fleet.apply("bundle/site", {"jobs": [a_job_entry(count=3, command=["broken"])]})
    fleet.advance(2)
    (updated,) = (job for job in fleet.list("job") if job.spec.command == ("broken",))
    for _ in range(3):
        fleet.exit(str(updated.ref), 1)
        fleet.advance(10)
    with reading(fleet) as reader:
        assert reader.first_screen() == ("bundle/site has a halted rollout.", "rmctl why bundle/site")
        deploy(fleet, "blog", a_job_entry(requirements={"requiredCapacity": 99}))
        assert reader.rmctl("get", "resources", "--problems")[:3] == [
            "blog/primary/web is waiting for a node (AGE). blog is down.",
            "bundle/site has a halted rollout (AGE).",
            "",
        ]
        assert [effect["name"] for effect in reader.get("/ui").json()["causes"][0]["effects"]] == ["bundle/blog"]


@pytest.mark.night
def test_a_volume_that_is_gone_from_its_node_is_a_root(fleet, reading):
    deploy_shop(fleet)
    fleet.agents["b"].copies.by_name.clear()
    fleet.agents["b"].report_copies()
    fleet.exit("job/shop/primary/database", 1)
    fleet.advance(5)
    with reading(fleet) as reader:
        assert reader.first_screen() == (f"{PG} is lost. shop has no database.", f"rmctl why {PG}")


def test_a_volume_whose_last_backup_failed_is_a_problem_until_one_succeeds(fleet, reading):
    deploy_shop(fleet)
    back_up(fleet, fails=True)
    with reading(fleet) as reader:
        assert reader.first_screen() == (f"{PG} has a failed backup.", f"rmctl why {PG}")
    back_up(fleet, fails=False)
    assert fleet.condition(PG)[0] == "InUse"
    back_up(fleet, fails=True)
    assert (fleet.condition(PG)[0], fleet.condition("bundle/shop")[0]) == ("BackupFailed", "AllRunning")


def test_a_job_that_finds_no_other_node_and_its_dependent_blame_the_lost_one(fleet):
    deploy(fleet, "big", *(a_job_entry(name, requirements={"requiredCapacity": 3}) for name in "xyz"))
    node = fleet.get("job/big/primary/x").status.node
    lose(fleet, node)
    deploy(fleet, "late", a_job_entry(after={"big/x": "ready"}))
    assert fleet.condition("job/big/primary/x")[0] == "NoFit"
    assert [cause_of(fleet, name) for name in ("bundle/late", "job/late/primary/web", "job/big/primary/x")] == [
        "job/late/primary/web",
        "job/big/primary/x",
        f"node/{node}",
    ]


@pytest.mark.night
def test_a_gang_an_array_and_a_node_service_blame_a_silent_node(fleet):
    deploy(fleet, "gang", a_job_entry(count=3, gang=True, requirements={"requiredCapacity": 2.5}))
    deploy(fleet, "sweep", a_job_entry(tasks={"total": 2}, count=1, node="a", requirements={"requiredCapacity": 0.5}))
    fleet.apply(
        "node-service/logs", {"pool": "local", "job": {"command": ["tail"], "requirements": {"requiredCapacity": 0.1}}}
    )
    fleet.advance(3)
    fleet.disconnect("a")
    fleet.wait(lambda: fleet.condition("node/a")[0] == "Silent", 60)
    fleet.advance(2)
    assert roots(fleet) == ["node/a"]
    fleet.advance(120, step=5)
    assert roots(fleet) == ["node/a"]


def test_a_missing_pool_or_template_is_a_cause(fleet):
    deploy(fleet, "one", pool="nowhere")
    deploy(fleet, "two", a_job_entry(template="gone"))
    fleet.apply("node-service/three", {"pool": "local", "job": {"template": "gone"}})
    assert [cause_of(fleet, name) for name in ("job/one/primary/web", "bundle/two", "node-service/three")] == [
        "pool/nowhere Missing",
        "template/gone Missing",
        "template/gone Missing",
    ]


def test_the_store_drops_a_cause_in_another_project(fleet):
    deploy(fleet, "site", pool="nowhere")
    bundle = fleet.get("bundle/site")
    ready = find(bundle.status.conditions, "Ready").because_of(Cause.of(Ref("bundle", "hidden", "lab")))
    status = bundle.status.model_copy(update={"conditions": (ready,)})
    assert fleet.store.write(lambda tx: resources.replace_status(tx, bundle, status)).status.conditions[0].cause is None


def test_a_limited_reader_learns_nothing_about_other_projects(fleet, reading):
    deploy(fleet, "hidden", a_job_entry(node="a"), a_job_entry("other", node="b"), project="covert")
    for project in ("lab", "user--ana"):
        deploy(fleet, "fit", a_job_entry(node="a"), project=project)
        fleet.write(lambda tx, project=project: resources.create(tx, Ref("alert", "ops", project), MAIL))
    fleet.apply("alert/all", {**MAIL, "perCause": True, "scope": "all"})
    lose(fleet, "a", "b")
    with reading(fleet) as reader:
        assert reader.get("/ui").json()["sentence"] == "a and b are lost. 3 bundles are down."
        for who, project in (("lab", "lab"), ("ana", "user--ana")):
            (incident,) = reader.get(f"{API}/server/incidents", who).json()["items"]
            assert incident | {"sentence": without_ages(incident["sentence"])} == {
                "sentence": "a is lost (AGE). fit has no web.",
                "next": f"rmctl -n {project} why job/fit/primary/web",
                "roots": [{"kind": "node", "name": "a", "project": "", "reason": "Lost"}],
                "effects": [
                    {"kind": "bundle", "name": "fit", "project": project, "reason": "NoFit"},
                    {"kind": "job", "name": "fit.primary.web", "project": project, "reason": "NoFit"},
                ],
            }
            own = f"{API}/namespaces/{project}"
            why = reader.get(f"{own}/bundles/fit/why", who).json()
            assert without_ages(why["cause"]) == "a is lost (AGE). fit has no web."
            paths = ("/ui", "/ui/bundle/fit", "/ui/job/fit.primary.web", "/ui/alert/ops", f"{own}/alerts/ops/why")
            lists = (f"{API}/{plural}" for plural in ("jobs", "bundles", "nodes", "pools", "alerts"))
            seen = [
                *(
                    reader.get(path, who, accept, project=project).text
                    for path in paths
                    for accept in ("text/html", "application/json")
                ),
                *(reader.get(path, who).text for path in lists),
                json.dumps([why, messages(fleet, Ref("alert", "ops", project))]),
            ]
            with reader.client.stream("GET", f"{API}/jobs?watch=1", headers={"Authorization": f"Bearer {who}"}) as jobs:
                seen.append(next(jobs.iter_lines()))
            assert [text for text in seen if re.search(r"hidden/|bundle/hidden|covert|3 bundles|a and b", text)] == []
