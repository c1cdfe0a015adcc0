"""Reloading a running job: changed files are written one version at a time, then the reload signal is sent."""

from __future__ import annotations

from typing import Any

from tests.support.job_stage import Stage, begun, stage


def files(**texts: str) -> dict[str, Any]:
    return {path: {"digest": text, "bytes": 1} for path, text in texts.items()}


def served(**spec: Any) -> Stage:
    return stage("node-a", reloadSignal="HUP", files=files(a="1"), **spec).up()


def writes(on: Stage) -> dict[str, str]:
    return {key: effect.state for key, effect in on.effects.items() if effect.kind == "WriteFiles"}


def told(on: Stage) -> list[str]:
    return [event.message for event in on.events if event.type == "FilesWritten"]


def test_changed_files_are_written_without_a_restart() -> None:
    on = served()
    first = on.instance_id
    on.spec(files=files(a="2")).run()
    assert writes(on) == {"files/1/1/2": "pending"}
    command = on.effects["files/1/1/2"]
    assert command.request == {
        "project": "default",
        "job": "ch.primary.web",
        "jobUid": on.job.uid,
        "instance": first,
        "files": files(a="2"),
        "signal": "HUP",
    }
    message = "runs on node-a with its old files: the new ones are being written"
    assert (on.said(), on.job.status.kept) == (("False", "Reloading", message), True)

    on.answer("files/1/1/2", "pending", error="no space for files").run()
    assert on.said() == ("False", "Reloading", "runs on node-a with its old files: no space for files")

    on.answer("files/1/1/2", "applied").run()
    assert on.run().requeue_after == 2
    assert on.said() == ("False", "Reloading", "runs on node-a with its old files: it has to stay ready after SIGHUP")
    on.after(2).run()
    assert (on.said(), on.job.status.kept, on.instance_id) == (("True", "Running", "runs on node-a"), False, first)
    assert told(on) == ["has its changed files, and got SIGHUP on node-a"]

    on.spec(priority=5).run()
    assert list(writes(on)) == ["files/1/1/2"]


def test_reverted_content_is_written_again() -> None:
    on = served()
    for generation, text in ((2, "2"), (3, "1")):
        on.spec(files=files(a=text)).run()
        on.answer(f"files/1/1/{generation}", "applied").run()
    assert (len(writes(on)), len(told(on))) == (2, 2)


def test_older_content_never_overwrites_newer_content() -> None:
    on = served()
    on.spec(files=files(a="2")).run()
    decision = on.spec(files=files(a="3")).decide()
    assert (decision.cancel, decision.effects) == (("files/1/1/2",), ())
    on.run()
    on.run()
    assert writes(on) == {"files/1/1/2": "rejected", "files/1/1/3": "pending"}


def test_write_with_an_unknown_outcome_is_followed_by_the_current_content() -> None:
    """The node may have written the file even though its response was lost."""
    on = served()
    on.spec(files=files(a="2")).run()
    on.answer("files/1/1/2", "rejected", code="cancelled")
    on.spec(files=files(a="1")).run()
    assert writes(on)["files/1/1/3"] == "pending"


def test_rejected_write_stalls_the_job_without_interrupting_it() -> None:
    on = served()
    on.spec(files=files(a="2")).run()
    on.answer("files/1/1/2", "rejected", code="JOB_REJECTED_NO_PROGRAM", error='files: "a" is a folder on this node')
    on.run()
    problem = 'files: "a" is a folder on this node. Correct that; '
    problem += "`rmctl restart ch/primary/web` starts with the new ones"
    assert on.said("Stalled") == ("True", "FilesRefused", problem)
    assert on.said() == ("False", "FilesRefused", f"runs on node-a with its old files: {problem}")
    assert len(writes(on)) == 1


def test_signal_is_deferred_until_the_instance_is_ready() -> None:
    on = stage("node-a", reloadSignal="HUP", files=files(a="1"))
    on.run()
    on.spec(files=files(a="2")).run()
    on.answer("start/1/1", "applied").told("running").run()
    assert writes(on) == {}
    on.told("ready").run()
    assert writes(on) == {"files/1/1/2": "pending"}


def test_the_next_instance_starts_with_the_changed_files() -> None:
    on = served()
    on.spec(files=files(a="2")).run()
    on.answer("files/1/1/2", "applied").run()
    on.ended()
    on.after(60).run()
    assert on.effects["start/1/2"].request["spec"]["files"] == files(a="2")
    begun(on)
    on.run()
    assert (len(writes(on)), on.said()) == (1, ("True", "Running", "runs on node-a"))


def test_without_a_signal_a_changed_file_restarts() -> None:
    on = stage("node-a", files=files(a="1")).up()
    on.spec(files=files(a="2")).run()
    assert (writes(on), [effect.kind for effect in on.effects.values()]) == ({}, ["StartJob", "StopJob"])
