"""The reason a move is waiting is propagated to its migration, which `rmctl migrate` and the web UI read."""

from __future__ import annotations

from rmctl.resources.names import Ref
from rmctl.resources.records.move_slot import MoveSlot
from tests.support.job_stage import stage

MIGRATION = Ref("migration", "3f9c1e2a", "default")


def test_migration_is_enqueued_only_when_the_reason_changes():
    env = stage("node-a", "node-b").up().migrate()
    env.slots["b"] = MoveSlot("b", Ref("job", "other.primary.web", "default"), "other", "primary", "local", taken=True)
    env.run()
    assert MIGRATION in env.respond("prepare/1/2", "applied").report("prepared", "u-1.1.2").run().enqueue
    assert MIGRATION not in env.run().enqueue
    env.slots.clear()
    assert MIGRATION in env.run().enqueue
