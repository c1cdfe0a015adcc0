"""Too many routes are refused before any is validated, and valid routes are checked in linear time."""

from __future__ import annotations

import pytest

from rmctl.api.http.operations import batch
from rmctl.api.http.queries import WriteOptions
from rmctl.resources.kinds import route
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.draft import Draft
from tests.fixtures.api_servers import api_with_pool  # noqa: F401
from tests.support.builders import a_bundle, a_job_entry
from tests.support.http_serving import API, a_document
from tests.support.work import counted_calls


def a_site(name, *route_lists, ports=1, project="default", **fields):
    requirements = {"requiredHostPorts": [f"{8000 + at}/tcp" for at in range(ports)]}
    jobs = (
        a_job_entry(f"j{at}", routes=routes, requirements=requirements, **fields)
        for at, routes in enumerate(route_lists)
    )
    return a_document(name=name, spec=a_bundle(*jobs), project=project)


def hosts(count, name="h", **fields):
    return [{"host": f"{name}-{at}.example.com", **fields} for at in range(count)]


def paths(count, name="p"):
    return [{"host": "big.example.com", "path": f"/{name}/{at}"} for at in range(count)]


def first_cause(response):
    return response.json()["details"]["causes"][0]["message"]


def test_too_many_routes_are_refused_before_any_is_validated(served, monkeypatch):
    served.apply(a_site("stored", hosts(3))).raise_for_status()
    validated = []
    monkeypatch.setattr(route, "check_host", lambda host: validated.append(host) or host)
    one = a_site("one", *(paths(200, name) for name in "abc"))
    responses = [
        served.apply(one),
        served.client.post(f"{API}/bundles", json=one),
        served.client.post(f"{API}/plan", json={"documents": [a_site(name, hosts(200, name)) for name in "abc"]}),
    ]
    assert set(map(first_cause, responses)) == {"the fleet would have 603 routes; the limit is 200"}
    assert set(validated) <= {each["host"] for each in hosts(3)}


def test_the_limit_counts_the_routes_that_the_fleet_would_have(served):
    served.apply(a_site("a", hosts(199)), a_site("b", paths(1))).raise_for_status()
    assert first_cause(served.apply(a_site("b", paths(2)))) == "the fleet would have 201 routes; the limit is 200"
    assert first_cause(served.apply(a_site("c", hosts(201)))) == "length must be at most 200, got 201"
    assert served.patch("bundles/b", {"spec": a_site("b", paths(1, "other"))["spec"]}).is_success
    assert served.apply(a_site("b", hosts(199)), a_site("a", paths(1))).is_success


def test_a_fleet_that_is_over_the_limit_can_still_deploy(served):
    spec = a_site("a", hosts(150), paths(150))["spec"]
    served.store.write(lambda tx: resources.create(tx, Ref("bundle", "a", "default"), spec))
    assert served.apply(a_site("a", hosts(150), paths(150), command=["new"])).is_success


def chain(count):
    return [each | {"redirect": f"h-{at + 1}.example.com"} for at, each in enumerate(hosts(count))]


def spread(routes):
    return [a_site(f"b{at}", [each]) for at, each in enumerate(routes)]


SHAPES = {
    "paths": lambda count: [a_site("a", paths(count))],
    "ports": lambda count: [a_site("a", hosts(count), ports=count)],
    "redirects": lambda count: [a_site("a", paths(count // 2), hosts(count // 2, redirect="big.example.com"))],
    "a chain of redirects": lambda count: spread(chain(count)),
    "bundles on one host": lambda count: spread(paths(count)),
    "projects": lambda count: [a_site("a", [each], project=f"p{at}") for at, each in enumerate(hosts(count))],
}


@pytest.mark.parametrize("shape", SHAPES)
def test_valid_routes_are_checked_in_linear_time(served, shape):
    def calls(count):
        submissions, uids = batch.read_submissions(SHAPES[shape](count)), map(str, range(10_000))
        with served.store.read() as tx, counted_calls() as work:
            batch.apply(Draft(tx, uids.__next__, lambda: None), submissions, WriteOptions("test", dry_run=True))
        return work.calls

    calls(2)  # fills the caches
    assert calls(100) <= 10.2 * calls(10)
