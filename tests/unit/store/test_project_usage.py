"""The rows of daily usage, and the placement log's changes from which they are computed."""

from __future__ import annotations

from functools import partial

from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.daily_usage import HISTORY_DAYS, DailyUsage
from rmctl.store.capacity import placement_log, project_usage
from rmctl.store.capacity.project_usage import Cursor
from rmctl.store.capacity.usage import DAY_SECONDS
from rmctl.store.cluster import notification_codec
from rmctl.store.notifications import UsageAdded

ROW = DailyUsage(0, "p", "a", 1.5, 2.0)


def test_usage_adds_up_once_per_cursor_and_expires(store):
    def add(start, end, *rows):
        store.write(partial(project_usage.add, rows=rows, start=start, end=end))
        with store.read() as tx:
            return project_usage.list_since(tx, 0)

    last_day = Cursor(HISTORY_DAYS * DAY_SECONDS - 1.0, 2)
    assert add(Cursor(), Cursor(5.0, 1), ROW) == (ROW,)
    assert add(Cursor(), Cursor(6.0, 1), ROW) == (ROW,)
    assert add(Cursor(5.0, 1), last_day, ROW) == (DailyUsage(0, "p", "a", 3.0, 4.0),)
    assert add(last_day, Cursor(last_day.at + 1, 2)) == ()


def test_the_log_lists_changes_and_what_they_changed(store):
    a, b, c = (Allocation(name, name, Ref("job", name, "x"), "i", "p", "n", 1, personal=True) for name in "abc")
    number = store.write(lambda tx: [placement_log.log_allocation(tx, each) for each in (a, b)])[-1]
    store.write(lambda tx: (placement_log.log_release(tx, "a"), placement_log.log_allocation(tx, c)))
    with store.read() as tx:
        changes = [(change.id, change.allocation, bool(change.at)) for change in placement_log.list_changes(tx, number)]
        assert changes == [("a", None, True), ("c", c, True)]
        assert placement_log.list_before_changes(tx, number) == (a,)


def test_other_servers_learn_of_added_usage():
    assert notification_codec.decode(notification_codec.encode([UsageAdded((ROW,), 0)])) == [UsageAdded((ROW,), 0)]
