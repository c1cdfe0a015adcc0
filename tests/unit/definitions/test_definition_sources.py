"""Event sources that enqueue a settled custom resource: timers and watched files."""

from __future__ import annotations

import os
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from rmctl import Spec, resource_manager
from rmctl.controllers.definitions.files.discovery import SearchPath
from rmctl.controllers.definitions.files.watching import FileWatch, baseline
from rmctl.controllers.registry import WATCHES
from rmctl.resources.names import Ref
from rmctl.store import queue, resources
from rmctl.store.store import Store
from rmctl.testing import Trial
from tests.support.fake_environment import FakeClock


class ClockSpec(Spec):
    path: str = ""


def a_clock(**sources: Any) -> Trial:
    """A trial with one resource whose reconcile settles immediately."""
    trial = Trial(resource_manager("clock", spec=ClockSpec, **sources)(lambda ctx, _: ctx.settled()))
    trial.apply("c", {})
    return trial


@pytest.mark.req("T53")
def test_polling_interval_has_jitter() -> None:
    with a_clock(every=100) as trial:
        trial.run()
        gaps = []
        for _ in range(20):
            before = trial.clock.time
            while not trial.run():
                trial.clock.advance(1)
            gaps.append(trial.clock.time - before)
        assert all(80 <= gap <= 121 for gap in gaps)
        assert len(set(gaps)) > 1


@pytest.mark.req("T53")
def test_cron_follows_its_time_zone_across_the_end_of_daylight_saving_time() -> None:
    """02:30 occurs twice that night in Berlin, but triggers only one reconcile."""
    times: list[str] = []

    def reconcile(ctx: Any, _resource: Any) -> Any:
        times.append(datetime.fromtimestamp(ctx.clock.now(), UTC).strftime("%d %H:%M"))
        return ctx.settled()

    definition = resource_manager("clock", spec=ClockSpec, cron="30 2 * * *", time_zone="Europe/Berlin")(reconcile)
    with Trial(definition) as trial:
        trial.clock.time = datetime(2027, 10, 30, 12, tzinfo=UTC).timestamp()
        trial.apply("c", {})
        trial.run_for(3 * 86_400)
    assert times == ["30 12:00", "31 00:30", "01 01:30", "02 01:30"]


@pytest.mark.req("T53")
@pytest.mark.parametrize(
    ("sources", "after", "seconds"),
    [
        ({"every": 5, "cron": "* * * * *"}, 86_400, 5),
        ({"every": 1000, "cron": "* * * * *"}, 86_400, 60),
        ({"every": 1000, "cron": "* * * * *"}, 10, 10),
        ({}, 86_400, 86_400),
    ],
)
def test_the_earliest_timer_wins(sources: dict[str, Any], after: int, seconds: int) -> None:
    with Trial(resource_manager("clock", spec=ClockSpec, **sources)(lambda ctx, _: ctx.requeue_after(after))) as trial:
        trial.apply("c", {})
        trial.run()
        assert (trial.run_for(0.79 * seconds), trial.run_for(0.42 * seconds)) == (0, 1)


@pytest.mark.req("CM1")
@pytest.mark.parametrize(
    ("sources", "why"),
    [
        ({"every": 0.5}, "every: must be at least 1 second"),
        ({"cron": "61 * * * *"}, 'minute "61" is invalid'),
        ({"cron": "* * * * * *"}, "expected five fields: minute, hour, day, month, weekday"),
        ({"cron": "0 0 * * *", "time_zone": "Mars/Olympus"}, "is not a known time zone"),
    ],
)
def test_invalid_event_source_is_rejected(sources: dict[str, Any], why: str) -> None:
    with pytest.raises(ValueError, match=why):
        resource_manager("clock", spec=ClockSpec, **sources)


def rewrite_keeping_size_and_mtime(path: Path) -> None:
    """Like `cp -p`. Repeats until the kernel's coarse clock has moved."""
    before = path.stat()
    while path.stat().st_ctime_ns == before.st_ctime_ns:
        path.write_text(path.read_text().upper())
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.mark.req("T53")
def test_each_change_to_a_watched_file_enqueues_the_resource_once(tmp_path: Path) -> None:
    clock = FakeClock()
    store = Store.open(tmp_path / "data", clock, WATCHES, synchronous="OFF")
    used, ref = tmp_path / "used", Ref("clock", "c", "default")
    used.write_text("one")
    status = used.stat()
    used.chmod(0o600)  # as a reconcile might do every time
    stamps = {str(used): (status.st_mtime_ns, status.st_size, status.st_ino), str(tmp_path / "none"): None}
    watched = {ref: baseline(stamps)}
    watch = FileWatch(store, clock, SearchPath(tmp_path / "definitions"), watched)
    store.write(lambda tx: resources.create(tx, ref, {}))
    store.write(lambda tx: queue.remove(tx, ref))

    def enqueue_count() -> int:
        with store.read() as tx:
            return sum(row.wakes for row in queue.list_all(tx))

    watch.check_files()
    assert enqueue_count() == 0
    used.write_text("two, longer")
    watch.check_files()
    watch.check_files()
    assert enqueue_count() == 1
    (tmp_path / "none").touch()
    watch.check_files()
    assert enqueue_count() == 2
    rewrite_keeping_size_and_mtime(used)
    watch.check_files()
    assert enqueue_count() == 3
    used.unlink()
    watch.check_files()
    assert enqueue_count() == 4
    store.close()


def test_new_sibling_module_enqueues_the_resources_of_the_kind(tmp_path: Path) -> None:
    clock = FakeClock()
    store = Store.open(tmp_path / "data", clock, WATCHES, synchronous="OFF")
    directory, ref = tmp_path / "resource-managers", Ref("clock", "c", "default")
    directory.mkdir()
    (directory / "clock.resource_manager.py").touch()
    store.write(lambda tx: resources.create(tx, ref, {}))
    watch = FileWatch(store, clock, SearchPath(tmp_path), {})
    watch.check_files()
    store.write(lambda tx: queue.remove(tx, ref))
    watch.check_files()
    with store.read() as tx:
        assert queue.list_all(tx) == ()
    for change in (Path.touch, rewrite_keeping_size_and_mtime):
        change(directory / "shared.py")
        watch.check_files()
        with store.read() as tx:
            assert [row.name for row in queue.list_all(tx)] == [ref.name]
        store.write(lambda tx: queue.remove(tx, ref))
    store.close()


@pytest.mark.req("T53")
def test_relative_watch_path_is_resolved_in_the_runners_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server, which polls for changes, has a different working directory."""
    monkeypatch.chdir(tmp_path)
    with a_clock(watch=lambda resource: [resource.spec.path]) as trial:
        trial.apply("c", {"path": "used"})
        trial.run()
        assert trial._reconciler.watched == {Ref("clock", "c", "default"): {tmp_path / "used": None}}


@pytest.mark.req("T53")
def test_watched_files_are_checked_before_the_reconcile_runs(tmp_path: Path) -> None:
    file = tmp_path / "used"

    def reconcile(ctx: Any, _resource: Any) -> Any:
        file.write_text("written during the reconcile")
        return ctx.settled()

    with a_clock(watch=lambda resource: [resource.spec.path]) as trial:
        trial.apply("c", {"path": str(file)})
        trial.run()
        assert trial._reconciler.watched == {Ref("clock", "c", "default"): {file: None}}
    definition = resource_manager("clock", spec=ClockSpec, watch=lambda resource: [resource.spec.path])(reconcile)
    with Trial(definition) as trial:
        trial.apply("c", {"path": str(file)})
        trial.run()
        assert trial._reconciler.watched == {Ref("clock", "c", "default"): {file: None}}
