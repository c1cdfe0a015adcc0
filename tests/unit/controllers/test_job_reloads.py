"""Changed files of a running job: written beside it, once at a time, and followed by its signal."""

from __future__ import annotations

from typing import Any

from tests.support.job_stage import Stage, begun, stage


def files(**texts: str) -> dict[str, Any]:
    return {path: {"digest": text, "bytes": 1} for path, text in texts.items()}


def served(**spec: Any) -> Stage:
    return stage("node-a", reloadSignal="HUP", files=files(a="1"), **spec).up()


def writes(on: Stage) -> dict[str, str]:
    return {key: one.state for key, one in on.effects.items() if one.kind == "WriteFiles"}


def told(on: Stage) -> list[str]:
    return [event.message for event in on.events if event.type == "FilesWritten"]


def test_changed_files_are_written_and_the_instance_goes_on() -> None:
    on = served()
    first = on.instance_id
    on.spec(files=files(a="2")).run()
    assert writes(on) == {"files/1/1/2": "pending"}
    order = on.effects["files/1/1/2"]
    assert order.request == {
        "project": "default",
        "job": "ch.primary.web",
        "jobUid": on.job.uid,
        "instance": first,
        "files": files(a="2"),
        "signal": "HUP",
    }
    words = "runs on node-a with its old files: the new ones are being written"
    assert (on.said(), on.job.status.kept) == (("False", "Reloading", words), True)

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


def test_a_text_that_comes_back_is_written_again() -> None:
    on = served()
    for generation, text in ((2, "2"), (3, "1")):
        on.spec(files=files(a=text)).run()
        on.answer(f"files/1/1/{generation}", "applied").run()
    assert (len(writes(on)), len(told(on))) == (2, 2)


def test_an_older_text_never_replaces_a_newer_one() -> None:
    on = served()
    on.spec(files=files(a="2")).run()
    decision = on.spec(files=files(a="3")).decide()
    assert (decision.cancel, decision.effects) == (("files/1/1/2",), ())
    on.run()
    on.run()
    assert writes(on) == {"files/1/1/2": "rejected", "files/1/1/3": "pending"}


def test_a_write_that_may_have_happened_is_followed_by_one_with_the_present_text() -> None:
    """The node may have the changed file although its answer was lost."""
    on = served()
    on.spec(files=files(a="2")).run()
    on.answer("files/1/1/2", "rejected", code="cancelled")
    on.spec(files=files(a="1")).run()
    assert writes(on)["files/1/1/3"] == "pending"


def test_a_refused_write_needs_a_person_and_interrupts_nothing() -> None:
    on = served()
    on.spec(files=files(a="2")).run()
    on.answer("files/1/1/2", "rejected", code="JOB_REJECTED_NO_PROGRAM", error='files: "a" is a folder on this node')
    on.run()
    problem = 'files: "a" is a folder on this node. Correct that; '
    problem += "`rmctl restart ch/primary/web` starts with the new ones"
    assert on.said("Stalled") == ("True", "FilesRefused", problem)
    assert on.said() == ("False", "FilesRefused", f"runs on node-a with its old files: {problem}")
    assert len(writes(on)) == 1


def test_an_instance_that_is_not_ready_gets_no_signal_yet() -> None:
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
    assert (writes(on), [one.kind for one in on.effects.values()]) == ({}, ["StartJob", "StopJob"])
