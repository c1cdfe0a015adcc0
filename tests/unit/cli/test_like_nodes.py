"""The node on which `run --like` joins a job's network."""

import pytest

from rmctl.cli.client import job_settings

APP = {"nodeSelector": "role=app"}


def a_member(node, spec, **status):
    common = {"bundle": "shop", "role": "primary", "hostNames": ["name"]}
    return {"spec": common | spec, "status": {"phase": "running", "startedAt": "1", "node": node, **status}}


@pytest.mark.parametrize(("placement", "first"), [({}, "a"), (APP, "b"), ({"node": "b"}, "b")])
def test_a_constraint_comes_before_the_node_with_the_data(monkeypatch, placement, first):
    web, database = a_member("b", placement), a_member("a", {}, dataNode="a")
    monkeypatch.setattr(job_settings, "fetch_jobs", lambda *_: [web, database])
    assert job_settings._list_network_nodes(None, web["spec"])[0] == first
