"""A bundle whose rollouts have a canary, and the changes that pause or halt them."""

from __future__ import annotations

from tests.support.builders import a_bundle, a_job_entry

BUNDLE, WEB, SERVICE = "bundle/ca", "job/ca/primary/web", "node-service/logs"
SMALL = {"requiredCapacity": 0.1}


def entry(version, count=3, name="web", **fields):
    requirements = {**SMALL, **fields.pop("requirements", {})}
    return a_job_entry(name, count=count, files={"conf": version}, requirements=requirements, **fields)


def site(*entries, **fields):
    return a_bundle(*entries, **{"update": {"canary": 1, "minReadySeconds": 0}, **fields})


def fail(user, name, spec, job=WEB):
    """Apply a change that crashes this job."""
    user.fleet.becomes_ready = False
    user.apply(name, spec)
    user.fleet.exit(job, 1)
    user.fleet.becomes_ready = True


def pause(user):
    user.apply(BUNDLE, site(entry("good")))
    user.apply(BUNDLE, site(entry("new")))
    assert user.fleet.get(BUNDLE).status.rollout.is_paused


def started_with(fleet):
    """The configuration file of each job's latest start, in the order of the jobs' names."""
    starts = (start for agent in fleet.agents.values() for start in agent.starts)
    latest = {start.job: start.files[0].text for start in starts}
    return [latest[job] for job in sorted(latest)]
