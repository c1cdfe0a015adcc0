"""Container jobs: when a spec change takes effect, and which nodes the job can run on."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rmctl.resources.records.effect import NO_IMAGE, NO_PROGRAM, NOT_SHARED
from tests.support.job_stage import JobStage, a_job, complete_start, stage

ENGINE = {"rmctl/driver.container": ("1", "system")}
OLD, NEW = "nginx:1.26", "nginx:1.27"
IMAGE_NOT_FOUND = "nginx:1.27: image not found in the registry"


def container_job(*nodes: str, **spec: object) -> JobStage:
    """A job whose nodes have a container engine."""
    env = JobStage(a_job(**{"image": OLD, "command": None, **spec}))
    for name in nodes or ("node-a", "node-b"):
        env.node(name, labels=ENGINE)
    return env


def pulls(env: JobStage) -> dict[str, str]:
    """The state of each image pull, by node."""
    return {effect.target: effect.state for effect in env.effects.values() if effect.kind == "PullImage"}


def pull_on(env: JobStage, node: str) -> str:
    return next(key for key, effect in env.effects.items() if effect.kind == "PullImage" and effect.target == node)


def with_cached_images(env: JobStage, node: str, *images: str) -> JobStage:
    view = env.fleet.node(node)
    assert view is not None
    env.fleet.put_node(replace(view, images=frozenset(images)))
    return env


def test_the_old_instance_runs_until_its_node_has_downloaded_the_new_blob() -> None:
    files = {".": {"blob": f"sha256:{'1' * 64}"}}
    env = JobStage(a_job()).node("node-a").up()
    env.spec(files=files).run()
    assert (env.effects[pull_on(env, "node-a")].request["files"], env.condition_tuple()) == (
        files,
        ("False", "Starting", "is running on node-a with its old spec: downloading its files"),
    )
    assert not [effect for effect in env.effects.values() if effect.kind == "StopJob"]
    env.respond(pull_on(env, "node-a"), "applied").run()
    assert [effect.target for effect in env.effects.values() if effect.kind == "StopJob"] == ["node-a"]


def test_the_old_image_runs_until_its_node_has_the_new_one() -> None:
    env = container_job().up()
    home = env.job.status.node
    assert home is not None
    env.spec(image=NEW).run()
    assert (pulls(env), env.job.status.phase, env.job.status.kept) == ({home: "pending"}, "running", True)
    env.respond(pull_on(env, home), "pending", error="pulling nginx:1.27, 120 of 480 MB").run()
    message = f"is running on {home} with its old spec: pulling nginx:1.27, 120 of 480 MB"
    assert (env.condition_tuple(), env.job.status.run_generation) == (("False", "Starting", message), 1)
    assert not [effect for effect in env.effects.values() if effect.kind == "StopJob"]
    env.respond(pull_on(env, home), "applied").run()
    assert [effect.target for effect in env.effects.values() if effect.kind == "StopJob"] == [home]
    env.report("exited", f"{env.job.uid}.1.1", code=0).run()
    complete_start(env)
    assert (env.job.status.node, env.job.status.run_generation, env.condition_tuple()) == (
        home,
        2,
        ("True", "Running", f"is running on {home}"),
    )
    assert (env.job.status.kept, env.job.status.next_node) == (False, None)


def test_cached_image_is_not_pulled() -> None:
    env = container_job().up()
    with_cached_images(env, env.job.status.node or "", NEW).spec(image=NEW).run()
    assert (pulls(env), env.job.status.run_generation) == ({}, 2)


def test_pull_always_pulls_a_cached_image_once() -> None:
    env = container_job().up()
    with_cached_images(env, env.job.status.node or "", NEW).spec(image=NEW, container={"pull": "always"}).run()
    assert list(pulls(env).values()) == ["pending"]
    env.respond(pull_on(env, env.job.status.node or ""), "applied").run()
    env.report("exited", f"{env.job.uid}.1.1", code=0).run()
    assert env.effects["start/2/1"].request["pulled"], "the start must not pull again"


def test_unknown_tag_stalls_the_update_and_keeps_the_old_instance() -> None:
    env = container_job().up()
    home, first = env.job.status.node, env.instance_id
    env.spec(image=NEW).run()
    for _ in range(2):
        node = next(name for name in pulls(env) if env.effects[pull_on(env, name)].code is None)
        env.respond(pull_on(env, node), "pending", code="PULL_REFUSED", error=IMAGE_NOT_FOUND).run()
    problem = f"{IMAGE_NOT_FOUND} on {home}, {'node-b' if home == 'node-a' else 'node-a'}. Fix the error, then run "
    problem += "`rmctl restart ch/primary/web` to retry immediately"
    assert env.condition_tuple() == ("False", "NoImage", f"is running on {home} with its old spec: {problem}")
    assert env.condition_tuple("Stalled") == ("True", "NoImage", problem)
    assert (
        env.job.blocker_for("NoImage") == f"{IMAGE_NOT_FOUND} on {home}, {'node-b' if home == 'node-a' else 'node-a'}"
    )
    assert (env.instance_id, env.job.status.kept) == (first, True)
    env.spec(image=OLD).run()
    assert (env.instance_id, env.condition_tuple()) == (first, ("True", "Running", f"is running on {home}"))
    assert set(pulls(env).values()) == {"rejected"}


def test_a_pull_that_succeeds_later_starts_the_new_run_on_its_node() -> None:
    env = container_job("node-a").up()
    env.spec(image=NEW).run()
    env.respond(pull_on(env, "node-a"), "pending", code="PULL_REFUSED", error=IMAGE_NOT_FOUND).run()
    env.respond(pull_on(env, "node-a"), "applied").run()
    assert (env.job.status.run_generation, env.condition_tuple("Stalled")) == (2, None)


def test_transient_pull_failure_is_retried_on_the_same_node() -> None:
    env = container_job().up()
    env.spec(image=NEW).run()
    home = env.job.status.node or ""
    env.respond(pull_on(env, home), "pending", code="PULL_FAILED", error="nginx:1.27: 503").run()
    assert (list(pulls(env)), env.condition_tuple("Stalled")) == ([home], None)
    assert (env.condition_tuple()[1], env.job.blocker_for("StartFailed")) == ("Starting", "nginx:1.27: 503")


def test_image_is_pulled_on_another_node_if_the_target_stops_responding() -> None:
    env = container_job("node-a").up()
    env.node("node-b", vcpu=8, labels=ENGINE).node("node-c", vcpu=8, labels=ENGINE)
    env.spec(image=NEW, requirements={"requiredCapacity": 6, "onRuntimeFailure": "avoidSpare"}).run()
    (first,) = pulls(env)
    env.state(first, silent=True).run()
    assert set(pulls(env)) == {"node-b", "node-c"}


def test_exited_job_does_not_wait_for_the_pull() -> None:
    env = container_job().up()
    env.spec(image=NEW).run()
    env.ended()
    assert (env.job.status.run_generation, set(pulls(env).values())) == (2, {"rejected"})


def test_the_new_run_goes_to_the_node_that_has_its_image() -> None:
    """The old node is too small for the new spec."""
    env = container_job("node-a").up()
    env.node("node-b", vcpu=8, labels=ENGINE).node("node-c", vcpu=8, labels=ENGINE)
    env.spec(image=NEW, requirements={"requiredCapacity": 6, "onRuntimeFailure": "avoidSpare"}).run()
    (chosen,) = pulls(env)
    env.respond(pull_on(env, chosen), "applied").run()
    env.report("exited", f"{env.job.uid}.1.1", code=0).run()
    assert (env.job.status.node, chosen != "node-a") == (chosen, True)


def test_job_without_an_image_restarts_immediately() -> None:
    env = stage().up()
    env.spec(command=["other"]).run()
    assert env.job.status.run_generation == 2


def test_nodes_that_cannot_pull_the_image_are_reported() -> None:
    env = container_job("node-a")
    env.run()
    env.respond("start/1/1", "rejected", code=NO_IMAGE, error=IMAGE_NOT_FOUND).run()
    env.after(5).run()
    problem = f"{IMAGE_NOT_FOUND} on node-a. The next try is at 13:51:40Z. "
    problem += "Fix the error, then run `rmctl restart ch/primary/web` to retry immediately"
    assert (env.condition_tuple(), env.condition_tuple("Stalled")) == (
        ("False", "NoImage", f"cannot start: {problem}"),
        ("True", "NoImage", problem),
    )


UNSHARED = "container.volumes: this node does not share /srv/x; start its agent with --share /srv/x"


@pytest.mark.parametrize(
    ("other", "cause", "remedy"),
    [
        (NOT_SHARED, "NotShared", "Fix the problem on one of these nodes"),
        (NO_IMAGE, "NotShared", "Fix the problem on one of these nodes"),
        (NO_PROGRAM, "NoProgram", "Install the program, or fix the error, on one of these nodes"),
    ],
)
def test_unshared_host_directory_stalls_the_job_and_suggests_a_fix(other: str, cause: str, remedy: str) -> None:
    env = container_job(container={"volumes": {"/backup": "/srv/x"}})
    env.run()
    first = env.job.status.node
    env.respond("start/1/1", "rejected", code=NOT_SHARED, error=UNSHARED).run()
    env.after(5).run()
    second = env.job.status.node
    env.respond("start/1/2", "rejected", code=other, error=UNSHARED).run()
    env.after(5).run()
    rejection = f"{first}, {second} rejected the start: {UNSHARED}. The next try is at 13:51:40Z"
    problem = f"{rejection}. {remedy}, then run `rmctl restart ch/primary/web` to retry immediately"
    assert (env.condition_tuple(), env.condition_tuple("Stalled")) == (
        ("False", cause, f"cannot start: {problem}"),
        ("True", cause, problem),
    )


def test_engine_restart_does_not_count_as_a_failure() -> None:
    env = container_job("node-a").up()
    env.ended(code=137, reason="container engine restarted")
    status = env.job.status
    assert (status.phase, status.attempt, status.restarts.failed, status.consecutive_failures) == ("starting", 2, 0, 0)


def test_restart_after_failure_keeps_the_digest_and_a_spec_change_resolves_the_tag() -> None:
    env = container_job().up()
    env.report("ready", image_digest="sha256:7").run()
    env.ended().after(60).run()
    assert env.effects["start/1/2"].request["imageDigest"] == env.job.status.image_digest == "sha256:7"
    complete_start(env)
    env.spec(env={"A": "b"}).run()
    env.report("exited", f"{env.job.uid}.1.2", code=0).run()
    assert (env.job.status.image_digest, "imageDigest" in env.effects["start/2/1"].request) == (None, False)


def test_bound_job_runs_only_on_its_node_and_reports_why_it_is_waiting() -> None:
    env = stage("node-a", "node-b", node="node-b").up()
    assert env.job.status.node == "node-b"
    env.ended()
    env.state("node-b", silent=True).after(5).run()
    assert env.condition_tuple() == (
        "False",
        "NoFit",
        "is waiting for a node: it is pinned to node-b, which is unreachable",
    )
    assert env.job.blocker_for("NoFit") == "is unreachable"


def test_binding_to_an_unknown_node_is_reported() -> None:
    env = stage("node-a", node="node-x")
    env.run()
    assert env.condition_tuple() == (
        "False",
        "NoFit",
        "is waiting for a node: it is pinned to node-x, which does not exist",
    )


def test_node_binding_applies_to_co_located_jobs() -> None:
    env = stage("node-a", "node-b", coLocateWith=["db"])
    env.sibling("ch.primary.db", node="node-b").run()
    assert env.job.status.node == "node-b"


DATA = {"container": {"volumes": {"/var/lib/db": "data"}}}


def test_job_is_bound_to_the_node_that_holds_its_volumes() -> None:
    env = container_job(**DATA).up()
    home = env.job.status.node or ""
    assert env.job.status.data_node == home
    env.ended().state(home, silent=True).after(5).run()
    assert env.condition_tuple() == (
        "False",
        "NoFit",
        f'is waiting for a node: it is pinned to {home}, which holds its volume "data" but is unreachable',
    )


def test_job_starts_over_after_its_node_is_declared_lost() -> None:
    env = container_job(**DATA).up()
    home = env.job.status.node or ""
    env.ended().state(home, silent=True, lost=True, abandoned=True).after(5)
    decision = env.run()
    assert env.job.status.node not in (home, None)
    assert (f"is starting over with empty volumes: its data was on {home}, which was abandoned") in [
        e.message for e in decision.events
    ]


def test_job_stalls_until_restarted_if_its_data_node_is_deleted() -> None:
    env = container_job(**DATA).up()
    home = env.job.status.node or ""
    env.ended()
    env.fleet.remove_node(home)
    del env.nodes[home]
    env.after(5).run()
    lost = f"its data was on {home}, which no longer exists; "
    lost += "run `rmctl restart ch/primary/web` to start it without that data"
    assert env.condition_tuple("Stalled") == ("True", "DataLost", lost)
    env.spec(restartedAt="2026-01-01T00:00:00Z").run()
    assert (env.job.status.node in (home, None), env.job.status.data_node) == (False, None)


@pytest.mark.parametrize("volumes", [{"/logs": "/var/log"}, {}])
def test_host_directories_do_not_bind_a_job_to_its_node(volumes: dict[str, str]) -> None:
    env = container_job(container={"volumes": volumes}).up()
    assert env.job.status.data_node is None


def test_the_digest_of_a_version_is_pulled_and_started_but_is_not_in_the_agents_spec() -> None:
    env = container_job(container={"pull": "always"}).up()
    env.spec(imageDigest="sha256:7").run()
    assert (pulls(env), env.job.status.run_generation, env.job.status.phase) == ({}, 1, "running")
    env.spec(env={"A": "b"}, imageDigest="sha256:8").run()
    pull = pull_on(env, env.job.status.node or "")
    assert env.effects[pull].request == {"image": "nginx@sha256:8", "project": env.job.project}
    env.respond(pull, "applied").run()
    env.report("exited", f"{env.job.uid}.1.1", code=0).run()
    start = env.effects["start/3/1"].request
    assert (start["imageDigest"], "imageDigest" in start["spec"]) == ("sha256:8", False)


def test_an_exact_image_is_pulled_although_the_node_has_its_tag() -> None:
    env = with_cached_images(container_job("node-a").up(), "node-a", OLD)
    env.report("ready", image_digest="sha256:8").run()
    env.spec(env={"A": "b"}, imageDigest="sha256:7", exactImage=True).run()
    assert (env.effects[pull_on(env, "node-a")].request["image"], env.job.status.phase) == ("nginx@sha256:7", "running")


@pytest.mark.parametrize(("digest", "warnings"), [("sha256:7", 0), ("sha256:8", 1)])
def test_a_fallback_to_the_tag_is_a_warning(digest: str, warnings: int) -> None:
    env = container_job(imageDigest="sha256:7").up()
    env.report("ready", image_digest=digest).run()
    env.run()
    assert [event.type for event in env.events].count("ImageDiffers") == warnings
