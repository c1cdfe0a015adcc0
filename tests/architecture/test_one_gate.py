"""No instance is ended except through `gate.end_instance`, and no slot except through `array.gate.end_slot`.

Their table is complete and is the manual's.
"""

from __future__ import annotations

import ast
import runpy
from typing import get_args

import pytest

from rmctl.controllers.workloads.disruption.causes import ALL_RULES, CAUSES, CIRCUMSTANCES, Cause, Circumstance
from tests.architecture.tree import ROOT, modules, parsed, relative_path

JOB = "controllers/kinds/job"
IDENTITY = {"attempt", "run_generation"}
"""The status fields that name the desired instance."""
COPYING_CALLS = {"with_status", "updated", "changed", "replace", "model_copy", "end_instance"}
GUARDED_CALLS = {
    "recover": {f"{JOB}/gate/gate.py", f"{JOB}/core/exits.py"},
    "restart_policy.after_end": {f"{JOB}/core/exits.py"},
    "restart_policy.after_refusal": {f"{JOB}/core/exits.py", f"{JOB}/array/endings.py"},
    "effects.stop": {f"{JOB}/stop/stopping.py"},
    "acquire": {f"{JOB}/gate/gate.py", f"{JOB}/replace/reloading.py", f"{JOB}/moves/start.py"},
    "stop_abandoned": {f"{JOB}/array/endings.py"},
}
"""Functions that advance the attempt, send a stop or take a permit, each with the modules that may call it."""


def calls(*directories):
    for path in modules(*directories):
        for node in ast.walk(parsed(path)):
            if isinstance(node, ast.Call):
                yield relative_path(path), ast.unparse(node.func), node


def written_fields(call):
    keys = (key for node in ast.walk(call) if isinstance(node, ast.Dict) for key in node.keys)
    return {keyword.arg for keyword in call.keywords} | {key.value for key in keys if isinstance(key, ast.Constant)}


def test_only_the_gate_and_the_restart_policy_choose_another_instance():
    writers = {
        path
        for path, name, call in calls("controllers/kinds", "controllers/fleet", "controllers/workloads")
        if name.rpartition(".")[2] in COPYING_CALLS and IDENTITY & written_fields(call)
        if not (call.args and ast.unparse(call.args[0]).endswith(".gang"))  # the gang's record of the attempt
    }
    arrays = {path for path in writers if path.startswith(f"{JOB}/array/")}  # they number slots with these fields
    assert writers - arrays == {f"{JOB}/gate/gate.py", f"{JOB}/core/restart_policy.py"}


@pytest.mark.parametrize(
    ("fields", "owners"),
    [
        ({"phase"}, {f"{JOB}/core/transitions.py"}),
        ({"next_start_at", "owes_restart", "restarts"}, {f"{JOB}/core/restart_fields.py"}),
        ({"waiting_since", "queue", "plans", "planned_at"}, {f"{JOB}/core/queue_fields.py"}),
        ({"devices", "gpu_index"}, set()),
    ],
)
def test_a_status_field_is_written_only_by_its_owner(fields, owners):
    """The devices are written only as a part of a `Placement`."""
    copies = ((path, call) for path, name, call in calls(JOB) if name.rpartition(".")[2] in COPYING_CALLS)
    assert {path for path, call in copies if fields & written_fields(call)} == owners


def test_the_manual_has_the_current_picture_of_the_phases():
    generator = runpy.run_path(str(ROOT / "docs" / "tools" / "phase_picture.py"))
    assert generator["PICTURE"].read_text(encoding="utf-8") == generator["picture"](), (
        "python docs/tools/phase_picture.py"
    )


def test_nothing_reaches_around_the_gate():
    callers = {guarded: set() for guarded in GUARDED_CALLS}
    for path, name, _ in calls(JOB):
        for guarded in GUARDED_CALLS:
            if f".{name}".endswith(f".{guarded}"):
                callers[guarded].add(path)
    assert callers == GUARDED_CALLS


def test_only_the_gate_stops_a_slot():
    """A command without a batch is a stop. `stop_abandoned` sends one to an instance whose slot has already ended."""
    stops, states = [], set()
    for path, name, call in calls("controllers/kinds", "controllers/fleet", "controllers/workloads"):
        if name == "SlotCommand" and len(call.args) == 1:
            stops.append(path)
        if name.endswith("._replace") and path.startswith(JOB) and path != f"{JOB}/array/gate.py":
            states |= {ast.unparse(keyword.value) for keyword in call.keywords if keyword.arg == "state"}
    assert (sorted(set(stops)), states) == ([f"{JOB}/array/gate.py", f"{JOB}/array/state.py"], {"'closing'", "'ended'"})


def test_every_cause_and_circumstance_is_declared():
    assert (tuple(CAUSES), tuple(CIRCUMSTANCES)) == (get_args(Cause), get_args(Circumstance))


def test_only_a_demotion_and_what_waives_every_rule_stop_a_job_on_a_silent_node():
    rows = {**CAUSES, **CIRCUMSTANCES}
    respected = {name: ALL_RULES - terms.waives for name, terms in rows.items() if "NodeSilent" in terms.waives}
    assert {name: rules for name, rules in respected.items() if rules} == {"demotion": {"UpdateBlocked"}}


def test_the_manual_has_the_current_table():
    generator = runpy.run_path(str(ROOT / "docs" / "tools" / "disruption_table.py"))
    page = generator["PAGE"].read_text(encoding="utf-8")
    assert generator["page"](page) == page, "python docs/tools/disruption_table.py"
