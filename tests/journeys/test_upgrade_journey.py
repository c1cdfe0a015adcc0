"""A fleet that the previous release installed is upgraded through `setup`, while it is serving visitors."""

from __future__ import annotations

import json

from rmctl.resources.version import VERSION
from tests.compatibility.releases import COMMITS, PREVIOUS
from tests.support.journeys import MARKS, a_journey, install_released_client
from tests.support.setup_runs import SLEEPER, WEB, background, job_processes, node_field
from tests.support.waiting import until

pytestmark = MARKS
REQUEST = "curl -sm 20 -o /dev/null -w '%{http_code}\\n' -H Host:app.example.com http://203.0.113.1"
NOTE = "/var/lib/rmctl/one.txt"
WITH_SECRET = {"secretEnv": {"PASSWORD": {"secret": "shop", "key": "password"}}}


def test_upgrade() -> None:
    with a_journey("a", "b", "c") as journey:
        site = journey.site
        old_programs = install_released_client(site, COMMITS[PREVIOUS])

        def old_client(script, stdin=""):
            return journey.run(f"PATH={old_programs}:$PATH; {script}", stdin).out

        def apply(kind, name, spec):
            manifest = {"apiVersion": "rmctl/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
            return old_client("rmctl apply -f - --wait", json.dumps(manifest))

        def stored():
            items = json.loads(old_client("rmctl get bundle/web bundle/sleeper note/one -o json"))["items"]
            return [(each["metadata"]["uid"], each["metadata"]["generation"], each["spec"]) for each in items]

        old_client("rmctl setup root@a root@b root@c --edge a; echo swordfish | rmctl secret set shop password")
        assert node_field(site, "agentVersion") == [PREVIOUS] * 3
        old_client("rmctl init resource-manager note; rmctl setup root@a --definitions .rm")
        web = {"jobs": [WEB | {"routes": [{"host": "app.example.com", "tls": False}]}]}
        apply("bundle", "web", web)
        apply("bundle", "sleeper", {"jobs": [SLEEPER | WITH_SECRET | {"count": 3, "onDisconnect": "stop"}]})
        apply("note", "one", {"path": NOTE, "text": "before"})
        until(lambda: site["laptop"].run("ops", REQUEST).out == "200\n")
        jobs = job_processes(site)
        data = stored()

        with background(site, f"while :; do {REQUEST}; sleep 0.2; done >statuses"):
            journey.run("rmctl setup root@a root@b")
            assert node_field(site, "agentVersion") == [VERSION, VERSION, PREVIOUS]
            assert stored() == data
            assert "unchanged" in apply("bundle", "web", web)
            apply("note", "one", {"path": NOTE, "text": "after"})
            assert site["a"].read(NOTE) == "after"

            journey.run("rmctl config authority --extend")
            site["a"].ok("root", "systemctl restart rmctl-server && rmctl server status --wait")
            check = {"command": ["sh", "-c", 'test "$PASSWORD" = swordfish'], "runToCompletion": True, "node": "c"}
            apply("bundle", "check", {"jobs": [{"jobName": "run", **check, **WITH_SECRET}]})
            old_client("rmctl wait bundle/check --for=completed")

            assert "context" not in journey.run("rmctl setup root@a root@b root@c").out
            assert node_field(site, "agentVersion") == [VERSION] * 3
            old_client("rmctl wait bundle/web bundle/sleeper; rmctl doctor")

        statuses = site["laptop"].read("/home/ops/statuses").split()
        print(f"{len(statuses)} requests")
        assert set(statuses) == {"200"}
        assert job_processes(site) == jobs
