"""A routed bundle under steady traffic, with the real controllers and a model of the edge."""

from __future__ import annotations

from random import Random

from rmctl.agent.jobs.usage import URGENT_SECONDS
from rmctl.resources.records.proxies import CONFIG
from tests.support.api_user import ApiUser
from tests.support.builders import a_bundle, a_job_entry
from tests.support.edge_traffic import EdgeTraffic, list_checks

SHOP, ROUTE = "bundle/shop", "route/app.example.com"
UNDO, WATCH = {"onFailure": "undo"}, {"haltOnErrors": True, "minReadySeconds": 30}
STEP_SECONDS, SAMPLE_SECONDS = 2, 10


class Site:
    """A routed entry under steady traffic. Each version fails the share of requests that its `env` names."""

    def __init__(self, fleet):
        self.fleet, self.user, self.traffic, self.random = fleet, ApiUser(fleet), EdgeTraffic(), Random(1)
        self.per_second, self.outage, self.edit_report = 10, lambda: 0.0, lambda report: report
        self.config, self.loaded_at = "", 0.0
        self.bundle, self.entry, self.others, self.version, self.sampled_at = {}, {}, [], 0, 0.0
        self.route = {"host": "app.example.com", "tls": False}
        self.port = "8101+/tcp"
        self.listens = None
        """Whether a version accepts connections. If unset, the edge's agent is too old to tell."""
        self.seconds_for = lambda _version: 0.0
        self.visitors = None
        """Replaces the steady traffic. Returns a step's requests, each a function of the job and its version."""
        self.loaded_config = None
        """The configuration that a slow edge is still using."""
        self.starts_slowly = False
        fleet.set_up(1)
        fleet.apply("edge/edge", {"nodes": ""})

    def start(self, count, update, failing=0.0):
        self.bundle["update"], self.entry["count"] = update, count
        self.release(failing)
        self.run(20)

    def slow_down_starts(self):
        """Make each job take one step to become ready. Otherwise, all later batches are replaced instantly."""
        self.starts_slowly, self.fleet.becomes_ready = True, False

    def release(self, failing, **options):
        self.version += 1
        self.entry["env"] = {"VERSION": str(self.version), "FAILING": str(failing)}
        self.apply(**options)

    def apply(self, **options):
        requirements = {"requiredCapacity": 0.25, "requiredHostPorts": [self.port]}
        web = a_job_entry(requirements=requirements, routes=[self.route], **self.entry)
        self.user.apply(SHOP, a_bundle(web, *self.others, **self.bundle), **options)

    def run(self, seconds):
        fleet = self.fleet
        for _ in range(seconds // STEP_SECONDS):
            self._send()
            now = fleet.clock.time
            if now >= self.sampled_at + SAMPLE_SECONDS or now < self.loaded_at + URGENT_SECONDS:
                self.sampled_at = now
                if report := self.edit_report(self.traffic.report(now)):
                    fleet.facts.responses("a", report)
            if self.starts_slowly:
                self._finish_starts()
            fleet.advance(STEP_SECONDS, STEP_SECONDS)

    def _finish_starts(self):
        for agent in self.fleet.agents.values():
            for name, instance in list(agent.instances.items()):
                if instance.state == "running":
                    agent.report(name, state="ready", ready_at=self.fleet.clock.time)

    def _send(self):
        fleet = self.fleet
        config = self.loaded_config or fleet.files[fleet.get("job/rmctl-edge/primary/a").status.instance_id][CONFIG]
        if config != self.config:
            self.config, self.loaded_at = config, fleet.clock.time
        starts = [start for agent in fleet.agents.values() for start in agent.starts if "VERSION" in start.spec.env]
        shares = {start.job: float(start.spec.env.get("FAILING", 0)) for start in starts}

        def fails(job, _endpoint):
            return self.random.random() < max(shares[job], self.outage())

        by_job = {start.job: int(start.spec.env["VERSION"]) for start in starts}
        by_port = {start.spec.requirements.host_ports[0]: by_job[start.job] for start in starts}
        if self.listens is not None:
            checks = list_checks(config).items()
            fleet.facts.backend_checks("a", {name: self.listens(by_port[f"{port}/tcp"]) for name, port in checks})
        if self.visitors is not None:
            requests = self.visitors(fleet.clock.time)
            sent = [lambda job, _endpoint, request=request: request(job, by_job[job]) for request in requests]
            self.traffic.send_each(config, sent, fleet.clock.time)
            return
        self.traffic.seconds_for = lambda job: self.seconds_for(by_job[job])
        self.traffic.send(config, self.per_second * STEP_SECONDS, fleet.clock.time, fails)

    def finish(self):
        """Return the number of seconds until the rollout completes, halts or pauses."""
        for seconds in range(0, 200, STEP_SECONDS):
            if not self.rollout.is_active or self.rollout.is_in_doubt:
                return seconds
            self.run(STEP_SECONDS)
        raise AssertionError(self.rollout)

    @property
    def rollout(self):
        return self.fleet.get(SHOP).status.rollout

    @property
    def outcome(self):
        verdict = self.rollout.traffic.get("web")
        return self.rollout.phase, verdict and verdict.outcome

    def count_jobs_that_ran(self, version):
        starts = (start for agent in self.fleet.agents.values() for start in agent.starts)
        return len({start.job for start in starts if start.spec.env.get("VERSION") == str(version)})

    @property
    def versions(self):
        return [int(job.spec.env["VERSION"]) for job in self.fleet.list("job") if job.spec.routed]
