"""The migrations page of the web UI, tested over HTTP."""

from __future__ import annotations

from rmctl.resources.conditions import condition, merge
from rmctl.resources.kinds.drain import DrainCounts, DrainedJob
from rmctl.resources.kinds.migration import PhaseTimes
from rmctl.resources.names import Ref
from rmctl.store import resources
from tests.fixtures.api_servers import empty_api  # noqa: F401
from tests.support.html_pages import see
from tests.support.http_serving import ApiServer

HOSTILE = "<script>alert(1)</script>"


def put(
    served: ApiServer, ref: Ref, spec: dict[str, object], ready: str, *, truth: bool = False, **status: object
) -> None:
    """Creates a resource with this status, as if its controller had written it."""

    def write(tx) -> None:
        resource = resources.create(tx, ref, spec)
        conditions = merge((), (condition("Ready", truth, ready, "x"),), generation=1, now=tx.now)
        fields = {"conditions": conditions, "observed_generation": 1, **status}
        resources.replace_status(tx, resource, resource.status.model_copy(update=fields))

    served.store.write(write)


def put_migration(served: ApiServer, name: str, *phases: str, **status: object) -> None:
    times = tuple(
        PhaseTimes(name=phase, started_at=10.0 * at, ended_at=10.0 * at + 10) for at, phase in enumerate(phases)
    )
    fields = {"phase": phases[-1], "strategy": "stopThenStart", "source_node": "node-a", "target_node": "node-b"}
    done = phases[-1] == "done"
    ready = phases[-1][0].upper() + phases[-1][1:]
    spec = {"job": "hello/primary/web"}
    put(served, Ref("migration", name, "default"), spec, ready, truth=done, phases=times, **fields, **status)


def test_the_page_has_an_empty_state(served: ApiServer) -> None:
    assert "No jobs are moving." in see(served, "/ui/moves").text
    assert "/ui/moves" not in see(served, "/ui").links


def test_migrations_show_their_phases_and_finished_ones_come_last(served: ApiServer) -> None:
    put_migration(served, "3f9c1e2a", "pending", "placing", "preparing")
    put_migration(
        served, "b81d07c4", "pending", "preparing", "stoppingSource", "startingTarget", "done", outcome="done"
    )
    page = see(served, "/ui/moves")
    assert (
        page.text.index("Migrations in progress") < page.text.index("3f9c1e2a") < page.text.index("Finished migrations")
    )
    assert "pending 10s, preparing 10s, stoppingSource 10s, startingTarget 10s" in page.text
    assert {"/ui/moves", "/ui/job/hello.primary.web", "/ui/migration/3f9c1e2a"} <= set(page.links)
    body = served.client.get("/ui/moves").json()
    assert (body["kind"], [move["phase"] for move in body["moving"]]) == ("Moves", ["preparing"])


def test_a_job_that_blocks_a_drain_is_listed_first(served: ApiServer) -> None:
    jobs = (
        DrainedJob(job_id="a/primary/b", status="migrated", reason="is running on node-b"),
        DrainedJob(job_id="big/primary/app", status="stuck", reason=HOSTILE),
    )
    counts = DrainCounts(total=2, moved=1, stuck=1)
    put(served, Ref("drain", "node-a"), {"node": "node-a", "reason": HOSTILE}, "Waiting", jobs=jobs, counts=counts)
    page = see(served, "/ui/moves")
    assert "big/primary/app cannot leave node-a." in page.text
    assert "rmctl why drain/node-a" in page.text
    assert [row[0] for row in page.cells if row[0].count("/") == 2] == ["big/primary/app", "a/primary/b"]
    assert HOSTILE not in served.client.get("/ui/moves", headers={"Accept": "text/html"}).text
