"""The simulation finds some of the listed defects, and every listed defect can be applied to the source."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.defects import ROOT, Defect, edited, listed, search, verdict
from tests.simulation.profiles import PROFILES

DEFECTS = {defect.name: defect for defect in listed()}
CHEAP = (
    "skip_replace_cleanup", "no_token", "lost_view_update", "begin_before_end",
    "drain_closes_late", "prospective_uncounted", "exit_code_before_cause", "stop_without_permit", "halt_ignored",
    "timeout_steers_nothing", "idle_instance_kept", "notices_not_polled",
)  # fmt: skip
"""Defects that take only a few seeds to find. `./dev suite defects` runs them all."""
PROMISED = {
    "attempt_not_in_key", "batch_survivor_acked", "effect_after_call", "fence_from_receive_time", "finalizer_early",
    "gen_not_in_key", "ignore_pending_on_delete", "lost_view_update", "no_grace",
    "no_inflight_wait", "no_observe", "no_status_before_kill", "no_token", "obs_gen_latest", "release_on_stop_intent",
    "skip_replace_cleanup", "trust_unknown",
}  # fmt: skip


@pytest.mark.parametrize("name", CHEAP)
@pytest.mark.night
def test_the_simulation_finds_the_defect(name: str) -> None:
    caught, output = verdict(DEFECTS[name], search(DEFECTS[name], budget=20), budget=20)
    assert caught, output


def find_problem(defect: Defect) -> str:
    """Each edit must match the source exactly once, and the result must be valid Python."""
    sources: dict[str, str] = {}
    try:
        for edit in defect.edits:
            before = sources.get(edit.file) or (ROOT / edit.file).read_text(encoding="utf-8")
            sources[edit.file] = edited(before, edit)
        for file, source in sources.items():
            compile(source, file, "exec")
    except (OSError, SyntaxError, ValueError) as error:
        return str(error)
    return "" if defect.profile in PROFILES else f"unknown profile {defect.profile}"


def test_every_listed_defect_applies_cleanly() -> None:
    assert {name: problem for name, defect in DEFECTS.items() if (problem := find_problem(defect))} == {}


def test_every_required_defect_is_listed_once() -> None:
    assert [name for name, times in Counter(d.name for d in listed()).items() if times > 1] == []
    assert PROMISED - DEFECTS.keys() == set()
