"""Reloading a running job: changed files are written one version at a time, then the reload signal is sent."""

from __future__ import annotations

from typing import Any

from tests.support.job_stage import JobStage, complete_start, stage


def files(**texts: str) -> dict[str, Any]:
    return {path: {"digest": text, "bytes": 1} for path, text in texts.items()}


def served(**spec: Any) -> JobStage:
    return stage("node-a", reloadSignal="HUP", files=files(a="1"), **spec).up()


def writes(env: JobStage) -> dict[str, str]:
    return {key: effect.state for key, effect in env.effects.items() if effect.kind == "WriteFiles"}


def reload_events(env: JobStage) -> list[str]:
    return [event.message for event in env.events if event.type == "FilesWritten"]


def test_changed_files_are_written_without_a_restart() -> None:
    env = served()
    first = env.instance_id
    env.spec(files=files(a="2")).run()
    assert writes(env) == {"files/1/1/2": "pending"}
    command = env.effects["files/1/1/2"]
    assert command.request == {
        "project": "default",
        "job": "ch.primary.web",
        "jobUid": env.job.uid,
        "instance": first,
        "files": files(a="2"),
        "signal": "HUP",
    }
    message = "is running on node-a with its old files: the new files are being written"
    assert (env.condition_tuple(), env.job.status.kept) == (("False", "Reloading", message), True)

    env.respond("files/1/1/2", "pending", error="no disk space left for the job's files").run()
    assert env.condition_tuple() == (
        "False",
        "Reloading",
        "is running on node-a with its old files: no disk space left for the job's files",
    )

    env.respond("files/1/1/2", "applied").run()
    assert env.run().requeue_after == 2
    assert env.condition_tuple() == (
        "False",
        "Reloading",
        "is running on node-a with its old files: checking that it stays ready after SIGHUP",
    )
    env.after(2).run()
    assert (env.condition_tuple(), env.job.status.kept, env.instance_id) == (
        ("True", "Running", "is running on node-a"),
        False,
        first,
    )
    assert reload_events(env) == ["received its updated files and SIGHUP on node-a"]

    env.spec(priority=5).run()
    assert list(writes(env)) == ["files/1/1/2"]


def test_reverted_content_is_written_again() -> None:
    env = served()
    for generation, text in ((2, "2"), (3, "1")):
        env.spec(files=files(a=text)).run()
        env.respond(f"files/1/1/{generation}", "applied").run()
    assert (len(writes(env)), len(reload_events(env))) == (2, 2)


def test_older_content_never_overwrites_newer_content() -> None:
    env = served()
    env.spec(files=files(a="2")).run()
    decision = env.spec(files=files(a="3")).decide()
    assert (decision.cancel, decision.effects) == (("files/1/1/2",), ())
    env.run()
    env.run()
    assert writes(env) == {"files/1/1/2": "rejected", "files/1/1/3": "pending"}


def test_write_with_an_unknown_outcome_is_followed_by_the_current_content() -> None:
    """The node may have written the file even though its response was lost."""
    env = served()
    env.spec(files=files(a="2")).run()
    env.respond("files/1/1/2", "rejected", code="cancelled")
    env.spec(files=files(a="1")).run()
    assert writes(env)["files/1/1/3"] == "pending"


def test_rejected_write_stalls_the_job_without_interrupting_it() -> None:
    env = served()
    env.spec(files=files(a="2")).run()
    env.respond(
        "files/1/1/2", "rejected", code="JOB_REJECTED_NO_PROGRAM", error='files: "a" is a directory on this node'
    )
    env.run()
    problem = 'files: "a" is a directory on this node. Fix the error, then run '
    problem += "`rmctl restart ch/primary/web` to apply the new files"
    assert env.condition_tuple("Stalled") == ("True", "FilesRefused", problem)
    assert env.condition_tuple() == ("False", "FilesRefused", f"is running on node-a with its old files: {problem}")
    assert len(writes(env)) == 1


def test_signal_is_deferred_until_the_instance_is_ready() -> None:
    env = stage("node-a", reloadSignal="HUP", files=files(a="1"))
    env.run()
    env.spec(files=files(a="2")).run()
    env.respond("start/1/1", "applied").report("running").run()
    assert writes(env) == {}
    env.report("ready").run()
    assert writes(env) == {"files/1/1/2": "pending"}


def test_the_next_instance_starts_with_the_changed_files() -> None:
    env = served()
    env.spec(files=files(a="2")).run()
    env.respond("files/1/1/2", "applied").run()
    env.ended()
    env.after(60).run()
    assert env.effects["start/1/2"].request["spec"]["files"] == files(a="2")
    complete_start(env)
    env.run()
    assert (len(writes(env)), env.condition_tuple()) == (1, ("True", "Running", "is running on node-a"))


def test_without_a_signal_a_changed_file_restarts() -> None:
    env = stage("node-a", files=files(a="1")).up()
    env.spec(files=files(a="2")).run()
    assert (writes(env), [effect.kind for effect in env.effects.values()]) == ({}, ["StartJob", "StopJob"])
