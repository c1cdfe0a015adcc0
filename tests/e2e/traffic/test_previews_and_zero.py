"""The example previews and `count: 0`, behind a real edge."""

from __future__ import annotations

import json
import shutil
import textwrap
from pathlib import Path

import pytest
from ruamel.yaml import YAML

from tests.support import database_site
from tests.support.container_nodes import NETWORK_PROGRAMS, a_container_node
from tests.support.fleet import Fleet
from tests.support.lan import Lan, a_lan
from tests.support.traffic_clients import a_site
from tests.support.traffic_scenarios import HOST, OWN
from tests.support.waiting import until

pytestmark = [pytest.mark.needs("root", "ip", "haproxy"), pytest.mark.night, pytest.mark.timeout(600)]
ROOT = Path(__file__).resolve().parents[3]
ROUTE = f"route/{HOST}"
FORGE = """
import json
from http.server import BaseHTTPRequestHandler, HTTPServer

class Forge(BaseHTTPRequestHandler):
    def do_GET(self):
        head = {"ref": "fix", "sha": "aa" * 20, "repo": {"id": 1}}
        pulls = [{"number": number, "head": head, "base": head} for number in (7, 8)]
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(pulls if self.path.endswith("&page=1") else []).encode())

HTTPServer(("127.0.0.1", 3000), Forge).serve_forever()
"""
APP = "echo -n pull request {number} > /tmp/index.html; exec /usr/bin/python3 -m http.server -d /tmp 8080"


def the_manuals_preview() -> dict:
    text = (ROOT / "docs/deploying.md").read_text().partition("To run a preview of each pull request:\n\n")[2]
    return YAML(typ="safe").load(textwrap.dedent(text.partition("\n\n")[0]))["spec"]


def serve_previews(lan: Lan) -> None:
    spec = the_manuals_preview() | {"url": "http://127.0.0.1:3000", "image": database_site.IMAGE}
    spec["job"] |= {"command": ["sh", "-c", APP], "container": {"volumes": {"/usr": "/usr:ro"}, "init": True}}
    spec["job"]["routes"][0]["certificate"] = {"secret": "lan"}
    lan.spawn(lan.hub, "/usr/bin/python3", "-c", FORGE)
    lan.set_certificate("lan", "*.preview.example.com")
    lan.ok("secret", "set", "forge", "token", stdin="not-checked")
    lan.apply("edge", "edge", {"nodes": "edge=yes"})
    lan.apply("preview", "shop-pr", spec)


@pytest.mark.needs(*NETWORK_PROGRAMS, "postgres")
def test_two_previews_share_a_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (definitions := tmp_path / "rmctl/resource-managers").mkdir(parents=True)
    shutil.copy(ROOT / "examples/16-controllers/preview.resource_manager.py", definitions)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    with a_lan() as lan:
        machine = lan.add_machine("a")
        with a_container_node(machine.ip, enter=machine.enter) as engine:
            try:
                engine.podman("load", stdin=database_site.image_archive())
                lan.join("a", "edge=yes", flags=("--engine", f"unix:{engine.socket}", "--share=/usr"))
                serve_previews(lan)
                until(
                    lambda: [lan.fetch(machine.ip, f"pr-{number}.preview.example.com")[:2] for number in (7, 8)],
                    lambda responses: responses == [(200, "pull request 7"), (200, "pull request 8")],
                )
                lan.ok("wait", "preview/shop-pr")
            finally:
                Fleet.end(lan)  # while the engine is still there to stop the jobs


def test_a_route_at_zero_says_why_and_counts_nothing() -> None:
    with a_lan() as lan:
        ip = lan.join("a", "edge=yes").ip
        lan.apply("edge", "edge", {"nodes": "edge=yes"})
        lan.set_certificate("lan", HOST)
        lan.apply("bundle", "shop", a_site(OWN, port="8101+", count=2), "--wait")
        lan.wait(ROUTE, "Serving")
        lan.ok("scale", "shop", "0", "--wait")
        assert lan.wait(ROUTE, "ScaledToZero") == "responds with 503, because shop/web is scaled to zero"
        assert {lan.fetch(ip, HOST)[:2] for _ in range(20)} == {(503, "this service is scaled to zero\n")}
        assert json.loads(lan.ok("get", "resources", "--problems", "-o", "json"))["items"] == []

        lan.apply("bundle", "shop", a_site(OWN | {"errorPage": "closed"}, port="8101+", count=0), "--wait")
        until(lambda: lan.fetch(ip, HOST)[:2], lambda response: response == (503, "closed"))

        lan.ok("scale", "shop", "1", "--wait")
        lan.wait(ROUTE, "Serving")
        assert lan.fetch(ip, HOST)[0] == 200
        metrics = until(lambda: lan.ok("metrics"), lambda text: 'code="2xx"' in text).splitlines()
        counts = [float(line.split()[-1]) for line in metrics if line.startswith("rm_route_requests_total{")]
        assert sum(counts) == 1
