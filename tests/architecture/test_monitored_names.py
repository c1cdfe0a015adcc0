"""Everything that a metric, an alerting rule or the dashboard watches is something that the server emits.

A misspelled name raises no error: its counter stays at zero, and its alert never fires.
"""

from __future__ import annotations

import json
import re
from typing import get_args

import pytest

from rmctl.api.http.metrics.endpoint import COUNTERS_BY_EVENT
from rmctl.api.http.metrics.move_metrics import END_EVENTS
from rmctl.resources.reasons import DECLARATIONS, DetailType, rows_of
from rmctl.resources.records.effect import EffectState
from tests.architecture.tree import ROOT, modules

PROMETHEUS = ROOT / "docs" / "prometheus"
SELECTOR = re.compile(r"(rm_\w+)\{([^}]*)\}")
MATCHER = re.compile(r'(\w+)\s*(?:=~|!~|!=|=)\s*"([^"]*)"')


def read_source(*directories):
    return "\n".join(path.read_text(encoding="utf-8") for path in modules(*directories))


@pytest.fixture(scope="module")
def emitters():
    """The code that records events and sets conditions, without the metrics and the declarations of reasons."""
    return read_source("controllers", "resources/kinds", "store")


def find_unknown_labels(query, emitters):
    """Return the label values in a query that no series can have."""
    unknown = []
    for metric, matchers in SELECTOR.findall(query):
        labels = dict(MATCHER.findall(matchers))
        for label, values in labels.items():
            unknown += [
                f"{metric}: {label}={value}"
                for value in values.split("|")
                if not is_emitted(metric, label, value, labels, emitters)
            ]
    return unknown


def is_emitted(metric, label, value, labels, emitters):
    match metric, label:
        case "rm_resources", "kind":
            return value in DECLARATIONS
        case "rm_resources", "status":
            return value in ("True", "False", "Unknown")
        case "rm_resources", "condition":
            return value in ("Ready", *get_args(DetailType)) and f'"{value}"' in emitters
        case "rm_resources", "reason":
            declared = (name for names, _ in rows_of(DECLARATIONS[labels["kind"]]) for name in names)
            return value in declared and f'"{value}"' in emitters
        case "rm_effects_open", "state":
            return value in get_args(EffectState)
        case "rm_expiry_seconds", "kind":
            return f'"{value}"' in (ROOT / "api" / "http" / "expiries.py").read_text(encoding="utf-8")
        case _:
            return False


def test_every_counted_event_is_recorded_somewhere(emitters):
    recorded = set(re.findall(r'Event\(\s*"(\w+)"', emitters))
    for constant in set(re.findall(r"Event\(\s*([A-Z_]+),", emitters)):
        recorded.update(re.findall(rf'\n{constant}(?:: Final)? = "(\w+)"', emitters))
    assert {*COUNTERS_BY_EVENT, *END_EVENTS} - recorded == set()


def test_the_rules_and_the_dashboard_select_only_labels_that_occur(emitters):
    panels = json.loads((PROMETHEUS / "board.json").read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel["targets"]]
    queries += re.findall(r"expr: (.*)", (PROMETHEUS / "rules.yaml").read_text())
    assert [problem for query in queries for problem in find_unknown_labels(query, emitters)] == []


@pytest.mark.parametrize(
    ("query", "problem"),
    [
        ('rm_resources{kind="sparepool"}', "rm_resources: kind=sparepool"),
        ('rm_resources{kind="node", reason="Underflow"}', "rm_resources: reason=Underflow"),
        ('sum(rm_resources{condition=~"Stalled|Stuck"})', "rm_resources: condition=Stuck"),
        ('rm_effects_open{state="unknown"} > 0', "rm_effects_open: state=unknown"),
    ],
)
def test_a_label_that_never_occurs_is_detected(emitters, query, problem):
    assert find_unknown_labels(query, emitters) == [problem]
