"""Protection, `hold` and an active backup outlast the changes around them, with a real server and real agents."""

from __future__ import annotations

import json
import signal
from contextlib import contextmanager

import psutil
import pytest

from tests.support.builders import a_job_entry
from tests.support.fleet import a_fleet
from tests.support.waiting import until

pytestmark = pytest.mark.night
GOOD, NEWER, CRASHES = ["sleep", "1000"], ["sleep", "2000"], ["false"]
REPLICAS = {"resiliencePolicy": {"sameNode": "forbid"}, "failover": {"afterSeconds": 30}}


class Site:
    def __init__(self, fleet):
        self.fleet = fleet
        fleet.server()
        self.agents = {f"n{n}": fleet.agent(f"n{n}", "--cpu", "4", "--address", f"127.0.0.{n}") for n in (1, 2, 3)}
        self.run("patch", "pool/default", "-p", '{"spec": {"disconnect": {"silentSeconds": 8, "lostSeconds": 21}}}')

    def run(self, *args, stdin=""):
        result = self.fleet.rmctl(*args, stdin=stdin)
        assert result.code == 0, result
        return result.out + result.err

    def apply(self, name, command, *flags, spec=None, ports=(), **fields):
        requirements = {"requiredCapacity": 0.1, "requiredHostPorts": ports}
        spec = {"jobs": [a_job_entry(command=command, requirements=requirements, **fields)], **(spec or {})}
        document = {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": name}, "spec": spec}
        return self.run("apply", "-f", "-", *flags, stdin=json.dumps(document))

    def get(self, ref):
        return json.loads(self.run("get", ref, "-o", "json"))

    def status(self, ref):
        return self.get(ref)["status"]

    def await_status(self, ref, path, value):
        def read():
            field = self.status(ref)
            for key in path.split("."):
                field = (field or {}).get(key)
            return field

        until(read, lambda field: field == value)

    def await_new_process(self, job, pid):
        until(lambda: self.status(job).get("pid"), lambda current: current not in (None, pid))

    @contextmanager
    def frozen(self, node, phase):
        self.agents[node].popen.send_signal(signal.SIGSTOP)
        try:
            self.await_status(f"node/{node}", "phase", phase)
            yield
        finally:
            self.agents[node].popen.send_signal(signal.SIGCONT)
        self.await_status(f"node/{node}", "phase", "running")


@pytest.fixture(scope="module")
def site():
    with a_fleet() as fleet:
        yield Site(fleet)


def test_a_migration_waits_for_a_protected_job_in_another_bundle(site):
    site.apply("db", GOOD, "--wait")
    site.apply("live", GOOD, "--wait", env={"DB": "${job.db/web.address}"})
    pid = site.status("job/live/web")["pid"]
    site.run("protect", "bundle/live", "--for", "1h")
    site.run("migrate", "db/web", "--no-wait")
    site.await_status("job/db/web", "deferred.reason", "Protected")
    assert "rmctl protect bundle/live --clear" in site.fleet.rmctl("why", "job/db/web").out
    assert site.status("job/live/web")["pid"] == pid
    site.run("protect", "bundle/live", "--clear")
    site.await_new_process("job/live/web", pid)


@pytest.mark.parametrize(
    ("name", "first", "second", "fields"),
    [("pair", "primary/web", "primary/web-2", {"count": 2}), ("two", "backup/web", "primary/web", {"spec": REPLICAS})],
)
def test_a_protected_job_holds_up_no_peer(site, name, first, second, fields):
    first, second = f"job/{name}/{first}", f"job/{name}/{second}"
    site.apply(name, GOOD, "--wait", **fields)
    pids = {job: site.status(job)["pid"] for job in (first, second)}
    site.run("protect", f"bundle/{name}", "--for", "1h")
    site.apply(name, NEWER, **fields)
    site.await_status(first, "deferred.reason", "Protected")
    site.run("protect", first, "--for", "1h")
    site.run("protect", f"bundle/{name}", "--clear")
    site.await_new_process(second, pids[second])
    assert site.status(first)["pid"] == pids[first]
    site.run("protect", first, "--clear")
    site.await_new_process(first, pids[first])


def test_a_removed_backup_serves_until_the_primary_has_passed(site):
    site.apply("tv", GOOD, "--wait", spec=REPLICAS)
    site.run("switch", "tv", "--to", "backup")
    pid = site.status("job/tv/backup/web")["pid"]
    site.apply("tv", CRASHES)
    site.await_status("bundle/tv", "rollout.halt.reason", "Failed")
    assert site.status("bundle/tv")["active"]["role"] == "backup"
    assert site.status("job/tv/backup/web")["pid"] == pid
    site.apply("tv", NEWER, "--wait")
    assert site.status("bundle/tv")["active"]["role"] == "primary"


def test_a_restart_beside_a_silent_node_spares_the_good_job(site):
    fields = {"count": 2, "ports": ["18733/udp"]}  # the port keeps the jobs on different nodes
    crashed = site.fleet.directory / "crashed"
    site.apply("shop", GOOD, "--wait", **fields)
    pid = site.status("job/shop/web-2")["pid"]
    site.apply("shop", ["sh", "-c", f"mkdir {crashed} && exit 1; exec sleep 1000"], **fields)
    site.await_status("bundle/shop", "rollout.halt.reason", "Failed")
    site.await_status("job/shop/web", "phase", "running")
    with site.frozen(site.status("job/shop/web")["node"], "silent"):
        site.run("restart", "bundle/shop", "--no-wait")
        site.await_status("bundle/shop", "observedGeneration", 3)
        peer = site.get("job/shop/web-2")
        assert peer["spec"]["command"] == GOOD
        assert peer["status"]["pid"] == pid


def test_only_an_apply_ends_hold_while_the_node_is_lost(site):
    site.apply("once", GOOD, "--wait")
    unready = {"readiness": {"exec": ["false"]}, "spec": {"update": {"readyTimeoutSeconds": 5}}}
    site.apply("once", NEWER, onDisconnect="hold", **unready)
    site.await_status("bundle/once", "rollout.halt.reason", "TimedOut")
    assert "may run twice" in site.run("undo", "bundle/once", "--dry-run=server")
    before = site.status("job/once/web")
    with site.frozen(before["node"], "lost"):
        assert "the undo keeps onDisconnect: hold" in site.run("undo", "bundle/once")
        site.await_status("bundle/once", "observedGeneration", 3)
        job = site.get("job/once/web")
        assert job["spec"]["onDisconnect"] == "hold"
        assert job["status"]["node"] == before["node"]
        assert "may run twice" in site.apply("once", GOOD, "--dry-run=server")
        assert "may run twice" in site.apply("once", GOOD)
        site.await_new_process("job/once/web", before["pid"])


def test_a_protection_outlasts_a_readiness_flap(site):
    broken = site.fleet.directory / "broken"
    probe = {"readiness": {"exec": ["test", "!", "-e", str(broken)], "periodSeconds": 1}}
    site.apply("flap", GOOD, "--wait", **probe)
    pid = site.status("job/flap/web")["pid"]
    site.run("protect", "bundle/flap", "--for", "1h")
    site.apply("flap", NEWER, **probe)
    site.await_status("job/flap/web", "deferred.reason", "Protected")
    broken.touch()
    until(lambda: site.status("job/flap/web").get("flap"), bool)
    broken.unlink()
    site.await_status("job/flap/web", "kept", True)
    assert site.status("job/flap/web")["pid"] == pid


def test_a_job_whose_update_lacks_its_program_follows_a_moved_address(site):
    env = {"env": {"DB": "${job.store/web.address}"}}
    site.apply("store", GOOD, "--wait")
    site.apply("client", GOOD, "--wait", **env)
    pid = site.status("job/client/web")["pid"]
    site.apply("client", ["no-such-program"], **env)
    site.await_status("job/client/web", "deferred.reason", "NoProgram")
    site.run("migrate", "store/web")
    site.await_new_process("job/client/web", pid)
    process = psutil.Process(site.status("job/client/web")["pid"])
    assert process.cmdline() == GOOD
    assert process.environ()["DB"] == site.status("job/store/web")["address"]


def test_the_last_good_job_of_a_halted_rollout_restarts_with_its_version(site):
    fields = {"count": 2, "spec": {"update": {"maxUnavailable": 2}}}
    site.apply("last", GOOD, "--wait", **fields)
    site.apply("last", CRASHES, **fields)
    site.await_status("bundle/last", "rollout.halt.reason", "Failed")
    (job,) = (name for name in ("job/last/web", "job/last/web-2") if site.status(name).get("keptGeneration"))
    pid = site.status(job)["pid"]
    psutil.Process(pid).kill()
    site.await_new_process(job, pid)
    assert psutil.Process(site.status(job)["pid"]).cmdline() == GOOD
