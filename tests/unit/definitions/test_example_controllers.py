"""The example controllers, against a local HTTP server."""

from __future__ import annotations

import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import pytest

from rmctl.testing import Invalid, Trial

EXAMPLES = Path(__file__).resolve().parents[3] / "examples" / "16-controllers"
TOKEN = "the-token-of-the-forge"


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        code, body, *missing = self.server.respond(self)
        self.send_response(code)
        self.send_header("Content-Length", str(len(body) + sum(missing)))
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_):
        pass


@pytest.fixture
def web():
    """`respond` returns a status, a body and, optionally, a number of announced bytes that never arrive."""
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


def a_manifest(name, version="1", **fields):
    spec = {"jobs": [{"jobName": "web", "command": ["serve", version]}], **fields}
    return {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": name}, "spec": spec}


def reconcile(trial):
    """Return the entries of the bundles that the resource owns afterwards."""
    trial.clock.advance(60)
    trial.wake("it")
    trial.run()
    bundles = {name.removeprefix("bundle/"): seen.document for name, seen in trial.children("it").items()}
    return {name: it["spec"]["jobs"][0] for name, it in bundles.items() if "deletionTimestamp" not in it["metadata"]}


def problem(trial):
    trial.run_for(60)  # an exception becomes a condition once it has repeated
    return " ".join(each.message for each in trial.get("it").conditions)


def test_each_example_has_at_most_60_lines():
    """The PostgreSQL operator has a limit of its own."""
    paths = [path for path in EXAMPLES.glob("*.py") if not path.name.startswith("postgres.")]
    assert max(len(path.read_text().splitlines()) for path in paths) <= 60


@pytest.fixture
def autoscaler(web):
    with Trial(EXAMPLES / "autoscaler.resource_manager.py") as trial:
        trial.put(a_manifest("shop"))
        trial.spec = {"job": "shop/web", "url": web.url, "perJob": 10, "min": 2, "max": 6, "downAfterSeconds": 0}
        trial.apply("it", trial.spec)
        yield trial


def count_after(trial, web, *response):
    web.respond = lambda _: response
    trial.set_ready("bundle/shop")  # scaling down waits until the bundle has acted on its spec
    reconcile(trial)
    return trial.find("bundle/shop").spec["jobs"][0]["count"]


def test_the_count_follows_the_number_within_its_range(autoscaler, web):
    assert [count_after(autoscaler, web, 200, load) for load in ("31", "1e300", "0\n")] == [4, 6, 2]


def test_the_count_falls_only_to_the_recent_peak(autoscaler, web):
    autoscaler.apply("it", {**autoscaler.spec, "downAfterSeconds": 100, "path": ["value", 1]})
    bodies = [json.dumps({"value": [0, str(load)]}) for load in (50, 30, 0, 0)]
    assert [count_after(autoscaler, web, 200, body) for body in bodies] == [5, 5, 3, 2]


def test_the_minimum_may_be_zero(autoscaler, web):
    autoscaler.apply("it", {**autoscaler.spec, "min": 0})
    assert [count_after(autoscaler, web, 200, load) for load in ("0", "0.1", "0")] == [0, 1, 0]


def test_a_bad_response_keeps_the_count(autoscaler, web):
    count_after(autoscaler, web, 200, "40")
    bodies = ("", "<html>", "NaN", '"+Inf"', "-1", "null", "false", "{}")
    for response in ((500, "0"), (200, "1", 2), *((200, body) for body in bodies)):
        assert count_after(autoscaler, web, *response) == 4, response
        assert autoscaler.get("it").condition("Ready") == "False/BadResponse"


def test_the_autoscaler_requires_a_range(autoscaler):
    for missing in ("min", "max"):
        with pytest.raises(Invalid, match=missing):
            autoscaler.apply("it", {key: value for key, value in autoscaler.spec.items() if key != missing})
    with pytest.raises(Invalid, match=r"expected at least min \(2\), got 1"):
        autoscaler.apply("it", {**autoscaler.spec, "max": 1})


def a_pull(number, sha="aa", **head):
    head = {"ref": "fix", "sha": sha * 20, "repo": {"id": 1}, **head}
    return {"number": number, "head": head, "base": {"repo": {"id": 1}}}


@pytest.fixture
def preview(web):
    """The forge lists `web.pulls`, two per page. `web.second_page` may replace that response."""

    def respond(request):
        url = urlsplit(request.path)
        query = parse_qs(url.query)
        if (url.path, query["state"], request.headers["Authorization"]) != ("/pulls", ["open"], f"Bearer {TOKEN}"):
            return 404, "{}"
        page = int(query["page"][0])
        return (page == 2 and web.second_page()) or (200, json.dumps(web.pulls[2 * page - 2 : 2 * page]))

    web.respond = respond
    web.second_page = lambda: None
    web.pulls = [a_pull(number) for number in (5, 6, 7)]
    with Trial(EXAMPLES / "preview.resource_manager.py") as trial:
        trial.set_secret("forge", "token", TOKEN)
        trial.spec = {"url": web.url, "secret": "forge", "image": "shop:{sha}", "limit": 3}
        trial.apply("it", {**trial.spec, "job": {"env": {"PULL": "{number}"}, "image": None}})
        assert reconcile(trial).keys() == {"it-5", "it-6", "it-7"}
        yield trial


def test_only_the_repositorys_own_branches_get_a_container(preview, web):
    web.pulls = [a_pull(1, repo={"id": 2}), a_pull(2, repo=None), a_pull(3, ref="refs/pull/3/head"), a_pull(5, "bb")]
    assert reconcile(preview) == {"it-5": {"jobName": "preview", "image": f"shop:{'bb' * 20}", "env": {"PULL": "5"}}}


def test_each_preview_has_a_host_port_that_follows_from_its_number(preview, web):
    web.pulls = [a_pull(5), a_pull(123_456)]
    job = {"requirements": {"requiredHostPorts": ["{hostPort}:80/tcp"]}, "env": {"PORT": "${port}"}}
    preview.apply("it", {**preview.spec, "job": job, "firstPort": 10_000})
    assert [(each["requirements"]["requiredHostPorts"], each["env"]) for each in reconcile(preview).values()] == [
        (["13456:80/tcp"], {"PORT": "${port}"}),
        (["10005:80/tcp"], {"PORT": "${port}"}),
    ]


def test_a_pull_request_beyond_the_limit_waits_for_a_free_place(preview, web):
    web.pulls.append(a_pull(1))
    assert reconcile(preview).keys() == {"it-5", "it-6", "it-7"}
    assert "LimitReached: pull requests [1] have no preview, because the limit is 3" in preview.events("it")
    del web.pulls[0]
    assert reconcile(preview).keys() == {"it-1", "it-6", "it-7"}


@pytest.mark.parametrize("response", [(502, "[]"), (200, "[]", 9), (200, '{"message": "slow down"}'), (200, "{}")])
def test_nothing_is_pruned_after_a_partial_listing(preview, web, response):
    web.second_page = lambda: response
    assert reconcile(preview).keys() == {"it-5", "it-6", "it-7"}


def test_a_pull_request_that_slips_between_two_pages_keeps_its_preview(preview, web):
    web.second_page = lambda: setattr(web, "pulls", [a_pull(6), a_pull(7)])
    before = preview.find("bundle/it-7")
    reconcile(preview)
    assert reconcile(preview).keys() == {"it-6", "it-7"}
    assert preview.find("bundle/it-7") == before


@pytest.mark.parametrize("through_template", [False, True])
def test_a_job_that_names_the_forges_secret_is_refused(preview, web, through_template):
    fields = {"secretEnv": {"T": {"secret": "forge", "key": "token"}}}
    web.pulls = [a_pull(8)]
    if through_template:
        preview.put({**a_manifest("ci"), "kind": "template", "spec": fields})
    preview.apply("it", {**preview.spec, "job": {"jobName": "ci"} if through_template else fields})
    assert "it-8" not in reconcile(preview)
    assert 'may name "forge"' in problem(preview)
