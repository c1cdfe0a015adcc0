"""The commands that the server suggests act on the project of the resource that they are about."""

from __future__ import annotations

from rmctl.resources.kinds.bundle import Broken
from rmctl.resources.names import Ref
from rmctl.store import resources
from tests.support.builders import a_job_spec
from tests.support.http_serving import a_document, serving
from tests.support.page_fleet import put


def test_an_apply_suggests_commands_in_the_bundles_project():
    def break_and_stop(tx):
        bundle = resources.get(tx, Ref("bundle", "f", "lab"))
        put(tx, Ref("job", "f.primary.web", "lab"), a_job_spec(bundle="f", active=False), owner=bundle.uid)
        broken = Broken(since=tx.now, reason="exit 1", job="f/primary/web")
        resources.replace_status(tx, bundle, bundle.status.model_copy(update={"broken": broken}))

    with serving() as served:
        served.put_pool()
        served.apply(a_document(name="f", project="lab")).raise_for_status()
        served.store.write(break_and_stop)
        response = served.apply(a_document(name="f", project="lab"))
    assert response.json()["items"][0]["hint"] == "rmctl -n lab restart bundle/f --failed"
    assert "`rmctl -n lab start f/primary/web`" in response.headers["warning"]
