"""Deletions, retries, timers, webhooks and limits of custom kinds under real servers, on both stores.

Cheaper tests cover each rule in CI.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from typing import Any

import httpx2
import pytest

from tests.support.definition_host import has_exited
from tests.support.waiting import until
from tests.support.webhook_signatures import SECRET, github
from tests.support.workflow_site import WorkflowSite, a_site

pytestmark = pytest.mark.night
KIND = """
import mmap, subprocess, sys, time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Annotated, Literal
from pydantic import Field
from rmctl import Spec, condition_true, resource_manager

def note(text):
    with open("{log}", "a") as log:
        print(text, file=log)

class TheSpec(Spec):
    size: int = 0
{models}
@resource_manager("{kind}", spec=TheSpec, {options})
def reconcile(ctx, resource):
    {body}
    return ctx.settled(conditions=[condition_true("Ready", "Fine")])
"""
FAILING_RESOURCES = 6


@pytest.fixture(scope="module", params=["store", "postgres"])
def site(request: pytest.FixtureRequest) -> Iterator[WorkflowSite]:
    with a_site(request.param) as site:
        yield site


def define(site: WorkflowSite, kind: str, body: str, *, options: str = "", models: str = "") -> None:
    log = site.project / f"{kind}.log"
    site.define(kind, KIND.format(kind=kind, body=body, options=options, models=models, log=log))


def test_a_deletion_cancels_runs_although_the_cleanup_fails(site: WorkflowSite) -> None:
    body = f"""
    if resource.deleting:
        raise ConnectionError("the database is down")
    ctx.workflows.ensure(key="k", workflow="release", input={{"log": "{site.project}/release.log"}})
    return ctx.settled(finalizers=["image/cleanup"])
"""
    define(site, "image", body)
    steps = """
    ctx.step("build", lambda: note(os.getpid()) or ctx.cancellation.wait(12))
    ctx.step("push", lambda: note("pushed"), manual=True)
"""
    site.write("release", steps)
    site.apply("image", "web")
    (runner,) = until(lambda: site.log("release"))
    site.rmctl("delete", "image/web", "--no-wait")
    run = site.settled("release")
    until(lambda: has_exited(int(runner)))
    assert (run["state"], run["error"][:9], site.log("release")) == ("failed", "cancelled", [runner])
    site.rmctl("delete", "image/web", "--force", "--reason", "its cleanup never succeeds")


@pytest.mark.parametrize(("kind", "seconds"), [("raising", 8), ("hanging", 3600)])
def test_changes_overtake_the_retries_of_failing_resources(
    site: WorkflowSite, record_property: Any, kind: str, seconds: int
) -> None:
    body = f"""
    note(resource.key)
    if resource.key != "good" and resource.spec.size:
        time.sleep({seconds})
        raise ConnectionError("timed out")
"""
    define(site, kind, body, options="deadline=10")
    site.apply(kind, "good", "--wait")
    failing = [f"bad-{number}" for number in range(FAILING_RESOURCES)]
    for name in failing:
        site.apply(kind, name, size=1)
    until(lambda: site.log(kind), lambda log: len(log) - len(set(log)) >= 2 and set(failing) <= set(log), timeout=200)
    for size in (1, 2, 3):
        before, started = len(site.log(kind)), time.monotonic()
        site.apply(kind, "good", "--wait", size=size)
        record_property("delay_seconds", round(time.monotonic() - started, 1))
        assert site.log(kind)[before:].index("good") <= 2 * len(site.fleets)
    until(
        lambda: "".join(site.fleets[0].rmctl("why", f"{kind}/{name}").out for name in failing),
        lambda text: "for a worker" in text,
    )
    for name in failing:
        site.apply(kind, name, size=0)
    for name in failing:
        site.rmctl("wait", f"{kind}/{name}", "--for=Ready")


def test_threads_and_programs_may_reserve_more_memory_than_the_limit(site: WorkflowSite) -> None:
    body = """
    with ThreadPoolExecutor(20) as threads:
        list(threads.map(time.sleep, [0.6] * 20))
    subprocess.run([sys.executable, "-c", "import mmap; mmap.mmap(-1, 2 << 30)"], check=True)
    if resource.spec.size:
        subprocess.run([sys.executable, "-c", "import time; memory = bytearray(1100 << 20); time.sleep(3600)"])
"""
    define(site, "program", body)
    site.apply("program", "small", "--wait")
    site.apply("program", "large", size=1)
    until(
        lambda: " ".join(site.rmctl("describe", "program/large").split()), lambda text: "definitions.memoryMiB" in text
    )
    site.rmctl("delete", "program/large")


def test_a_long_requeue_does_not_disable_timers_before_or_after_a_restart(site: WorkflowSite) -> None:
    body = 'note("reconciled"); return ctx.requeue_after(86400)'
    timers = {"ticker": 'cron="* * * * *", every=5', "clock": 'cron="* * * * *"'}
    for kind, options in timers.items():
        define(site, kind, body, options=options)
        site.apply(kind, "one")
    until(lambda: len(site.log("ticker")) >= 3)
    site.restart()
    before = len(site.log("ticker"))
    until(lambda: len(site.log("ticker")) >= before + 3)
    before = len(site.log("clock"))
    until(lambda: len(site.log("clock")) > before, timeout=120)
    site.rmctl("delete", "ticker/one", "clock/one")


def test_a_field_that_was_removed_from_a_union_member_is_ignored(site: WorkflowSite) -> None:
    models = """
class Git(Spec):
    type: Literal["git"]
    depth: int = 0

class Tar(Spec):
    type: Literal["tar"]

class TheSpec(Spec):
    source: Annotated[Git | Tar, Field(discriminator="type")]
"""
    body = "note(sorted(dict(resource.spec.source)))"
    define(site, "checkout", body, models=models)
    site.apply("checkout", "app", "--wait", source={"type": "git", "depth": 1})
    define(site, "checkout", body, models=models.replace("    depth: int = 0\n", ""))
    until(lambda: site.log("checkout"), lambda log: log[-1] == "['type']")
    site.rmctl("wait", "checkout/app", "--for=Ready")


def test_each_new_delivery_of_the_same_body_triggers_a_reconcile(site: WorkflowSite) -> None:
    define(site, "review", "note(resource.key)")
    site.apply("review", "pr-7", "--wait")
    site.rmctl("secret", "set", "hooks", "key", stdin=SECRET)
    secret, wakes = {"secret": "hooks", "key": "key"}, [{"kind": "review", "key": "pr-${number}"}]
    site.apply("webhook", "forge", "--wait", secret=secret, signature="github", wakes=wakes)
    body = json.dumps({"number": 7}).encode()
    for number, fleet in enumerate(site.fleets * 3):
        before = len(site.log("review"))
        with httpx2.Client(transport=httpx2.HTTPTransport(uds=str(fleet.directory / "rmctl.sock"))) as client:
            headers = {**github(body), "X-GitHub-Delivery": str(number)}
            response = client.post("http://localhost/webhooks/default/forge", content=body, headers=headers)
        assert response.status_code == 202, response.text
        until(lambda before=before: len(site.log("review")) > before)
