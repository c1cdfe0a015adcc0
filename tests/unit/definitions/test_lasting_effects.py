"""A custom resource's idempotency keys last as long as the resource does."""

from __future__ import annotations

import runpy
from functools import partial
from pathlib import Path

import pytest
from sqlalchemy import text

from rmctl import Spec, resource_manager
from rmctl.controllers.runtime.housekeeping import DAY_SECONDS, Housekeeping, Retention
from rmctl.store import effects
from rmctl.store.maintenance import retention
from rmctl.testing import Trial

MIGRATION = Path(__file__).resolve().parents[3] / "migrations/versions/0023_steps.py"


class PartySpec(Spec):
    guests: list[int]


class Party(Trial):
    def __init__(self) -> None:
        self.invited: list[int] = []
        self.observed: list[int] = []
        super().__init__(resource_manager("party", spec=PartySpec)(self._reconcile))

    def _reconcile(self, ctx, party):
        for guest in party.spec.guests:
            calls = {"observe": partial(self._observe, guest), "apply": partial(self.invited.append, guest)}
            ctx.effects.ensure(key=f"invite:{guest}", kind="Invite", request={}, **calls)
        return ctx.settled()

    def _observe(self, guest):
        self.observed.append(guest)
        return "sent" if guest in self.invited else None

    def invite(self, guests) -> None:
        self.apply("p", {"guests": list(guests)})
        self.wake("p")
        self.run()

    def sweep_after(self, days: float) -> None:
        self.clock.advance(days * DAY_SECONDS)
        Housekeeping(self._store, self.clock, Retention(), ()).sweep()

    def upgrade(self) -> None:
        with self._store.engine.begin() as connection:
            runpy.run_path(str(MIGRATION))["_mark_trimmed_effects"](connection)
        self._store.write(lambda tx: tx.cache.clear())


@pytest.fixture
def party():
    with Party() as trial:
        yield trial


def test_effects_are_retained_until_their_resource_is_gone(party):
    party.invite(range(25))
    party.sweep_after(31)
    party.invite(range(25))
    assert party.invited == list(range(25))
    party.delete("p")
    party.run()
    party.sweep_after(1)
    assert party._store.write(effects.list_all) == ()


def test_a_key_that_an_earlier_release_may_have_deleted_is_observed_first(party):
    party.invite(range(21))
    party.sweep_after(31)
    party._store.write(partial(retention.drop_effects, keys=[(party.effects("p")[0].uid, "invite:0")]))
    party.upgrade()
    party.invite(range(22))
    assert party.invited == list(range(22))
    assert party.observed == [0, 21]


@pytest.mark.parametrize(("guests", "days"), [(19, 31), (20, 0.5)])
def test_a_resource_that_cannot_have_lost_a_key_observes_nothing(party, guests, days):
    party.invite(range(guests))
    party.sweep_after(days)
    party.upgrade()
    party.invite([99])
    assert party.observed == []


def test_retained_effects_add_no_work_to_a_reconcile(party):
    def count_instructions(guest):
        ticks = []
        party._store._writing.driver.set_progress_handler(lambda: ticks.append(1), 10)
        party.invite([guest])
        return len(ticks)

    party.invite([0])
    few = count_instructions(1)
    columns = ", ".join(name for name in effects.table.columns.keys() if name != "key")  # noqa: SIM118
    for number in range(12):
        double = text(f"INSERT INTO effects (key, {columns}) SELECT key || '/{number}', {columns} FROM effects")
        party._store.write(lambda tx, double=double: tx.write(double))
    assert count_instructions(2) < 1.5 * few
