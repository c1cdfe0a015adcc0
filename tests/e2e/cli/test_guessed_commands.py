"""Commands that users of kubectl, Compose and Nomad type without reading the manual."""

from __future__ import annotations

from tests.support.fleet import a_fleet
from tests.support.waiting import until

BUNDLES = """\
apiVersion: rmctl/v1
kind: bundle
metadata: {name: hello}
spec: {jobs: [{jobName: web, command: [sleep, "1000"]}]}
---
apiVersion: rmctl/v1
kind: bundle
metadata: {name: site}
spec: {jobs: [{jobName: web, count: 2, command: [sleep, "1000"]}]}
"""
GUESSES = (
    ("get all", 0, "node/box"),
    ("restart hello", 0, "bundle/hello restarted"),
    ("exec hello pwd", 0, "/hello"),
    ("help apply", 0, "rmctl apply -f FILE"),
    ("get bundles -o wide", 0, "bundle/site"),
    ("top", 0, "box"),
    ("status", 0, "pool/default"),
    ("ps", 0, "job/site/primary/web-2"),
    ("get", 2, "`rmctl get resources`"),
    ("get pods", 2, "`rmctl get jobs`"),
    ("get secrets", 0, "no secrets in project default"),
    ("get projects", 2, "`rmctl get resources -A`"),
    ("rollback site", 2, "`rmctl undo site`"),
    ("rollout status site", 2, "`rmctl wait site`"),
    ("logs site", 0, "job/site/primary/web-2"),
    ("describe hello", 0, "bundle/hello"),
    ("apply site.yaml", 2, "`rmctl apply -f site.yaml`"),
    ("config get-contexts", 2, "`rmctl config contexts`"),
    ("secret set a k=v", 2, "`rmctl secret set a k`"),
    ("node list", 0, "node/box"),
    ("node drain empty", 0, "empty"),
    ("volume list", 0, "no volumes in project default"),
    ("get jobs site", 0, "job/site/primary/web-2"),
    ("scale --replicas=2 hello", 0, "bundle/hello scaled"),
    ("stop site", 0, "2 jobs are still running. To end them now: rmctl stop site --now\n"),
)
"""Each guess, its exit code, and a part of its output. A guess that fails must name the command that works."""


def test_a_guess_works_or_names_the_exact_command(tmp_path):
    (manifest := tmp_path / "bundles.yaml").write_text(BUNDLES, encoding="utf-8")
    with a_fleet() as fleet:
        fleet.server()
        fleet.agent("box", "--cpu", "4")
        assert fleet.rmctl("apply", "-f", str(manifest), "--wait").code == 0
        as_in_compose = fleet.rmctl("run", "site/web", "--", "env")  # it fails once every node has rejected it
        assert as_in_compose.code == 8
        assert "`rmctl exec site/web -- env`" in as_in_compose.err
        assert "`rmctl run --like site/web -- env`" in as_in_compose.err
        fleet.agent("empty", "--cpu", "0.001")
        results = [(guess, fleet.rmctl(*guess.split()), code, text) for guess, code, text in GUESSES]
        until(lambda: fleet.rmctl("get", "site").out, lambda row: "2 still running after `rmctl stop`" in row)
    misses = {guess: got for guess, got, code, text in results if got.code != code or text not in got.out + got.err}
    assert misses == {}
