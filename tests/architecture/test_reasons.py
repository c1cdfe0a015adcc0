"""`resources/reasons.py` is the only place that says what a reason means."""

from __future__ import annotations

import re
from collections import Counter
from functools import cache

from rmctl.resources.names import BUILT_IN_KINDS
from rmctl.resources.reasons import DECLARATIONS, CommonReason, meaning_of, rows_of
from tests.architecture.tree import PACKAGES, modules, relative_path

TABLE = "resources/reasons.py"
COLLECTION = re.compile(r'(?<![\w\])])[(\[{]([\w\s",]+)[)\]}]')
"""A tuple, list or set of names. Calls and `Literal` types do not match."""
READY = re.compile(r'condition\(\s*"Ready",\s*\w+,\s*"(\w+)"')
ALLOWED = {
    # The wording of messages: which of them have a subject, or already say what a column would add.
    "api/http/presenters/": None,
    "cli/commands/drain.py": {"LastReady RunningToCompletion PROTECTED"},
    "controllers/kinds/node_service.py": {"NoFit NodeSilent"},
    # The rules of the gate, which have their own table.
    "controllers/workloads/disruption/causes.py": None,
    "controllers/kinds/job/replace/cron.py": {"PROTECTED NodeSilent"},
    "controllers/kinds/job/gate/permits.py": {"Busy LastReady Active RunningToCompletion"},
    "controllers/kinds/job/place/sibling_claims.py": {"PROTECTED NodeSilent"},
    # Other vocabularies that share some words: volume states, verdicts, waits and the causes of a switch.
    "api/http/pages/volume_actions.py": {"InUse Unused"},
    "cli/slurm/jobs.py": {"Cancelled cancelled DependencyFailed stopped"},
    "controllers/kinds/bundle/backend_checks.py": {"NotReady Unreachable"},
    "controllers/kinds/bundle/failover.py": {"Exited NotReady Overdue"},
    "controllers/kinds/job/core/causes.py": {"WaitingForJob DependencyFailed"},
    "controllers/workloads/one_offs.py": {"DependencyFailed InvalidSpec"},
    "resources/kinds/job.py": {"Capacity Edge NoFit NoImage NoProgram"},
    "resources/kinds/route.py": {"Pending Unreachable"},
    # Steps of one controller.
    "controllers/kinds/address/view.py": {"Pulling Busy Replacing Moving"},
    "controllers/kinds/route/controller.py": {"NoEdge Unreachable"},
}
"""The lists that do not say what a Ready reason means, by path. None allows every list."""


def names_of(declaration: object) -> set[str]:
    return {name for names, _ in rows_of(declaration) for name in names}


@cache
def sources() -> dict[str, str]:
    return {relative_path(path): path.read_text(encoding="utf-8") for path in modules(*PACKAGES)}


def lists_in(code: str) -> list[str]:
    reasons = names_of(CommonReason).union(*map(names_of, DECLARATIONS.values()), ["QUEUED", "PROTECTED", "COMPLETED"])
    lists = (re.findall(r"\w+", items) for items in COLLECTION.findall(code) if '"' in items)
    return [" ".join(words) for words in lists if len(reasons.intersection(words)) > 1]


def is_allowed(path: str, words: str) -> bool:
    return any(path.startswith(prefix) and (lists is None or words in lists) for prefix, lists in ALLOWED.items())


def test_no_other_file_keeps_a_list_of_reasons() -> None:
    """Ask for the reason's nature instead, or add a field to `Meaning`."""
    found = [(path, words) for path, code in sources().items() for words in lists_in(code)]
    assert [(path, words) for path, words in found if not is_allowed(path, words)] == []


def test_a_list_of_reasons_is_detected() -> None:
    code = (
        'A = (\n    "NoFit",\n    QUEUED,\n)\nb in {"Lost", "Silent"}\nf("Lost", "Silent")\nLiteral["Lost", "Silent"]'
    )
    assert lists_in(code) == ["NoFit QUEUED", "Lost Silent"]


def test_few_files_spell_out_protected() -> None:
    assert [path for path, code in sources().items() if '"Protected"' in code] == [
        "resources/kinds/drain.py",
        "resources/kinds/job.py",
        TABLE,
        "controllers/workloads/disruption/causes.py",
    ]


def test_every_built_in_kind_declares_each_reason_once() -> None:
    assert DECLARATIONS.keys() == {kind.name for kind in BUILT_IN_KINDS}
    counts = Counter(
        (kind, name, meaning.nature == "healthy")
        for kind, declaration in DECLARATIONS.items()
        for names, meaning in (*rows_of(declaration), *rows_of(CommonReason))
        for name in names
    )
    assert [key for key, count in counts.items() if count > 1] == []


def test_a_controller_reports_the_reasons_of_its_own_kind() -> None:
    """The type check accepts the reasons of every kind."""
    foreign = []
    for kind, declaration in DECLARATIONS.items():
        own = names_of(declaration) | names_of(CommonReason)
        controller = re.compile(rf"controllers/kinds/{kind.replace('-', '_')}[/.]")
        reported = ((path, READY.findall(code)) for path, code in sources().items() if controller.match(path))
        foreign += [(path, reason) for path, reasons in reported for reason in reasons if reason not in own]
    assert foreign == []


def test_owners_declare_the_names_that_they_give_to_the_reasons_of_jobs() -> None:
    renamed = {meaning.for_owner for each in (DECLARATIONS["job"], CommonReason) for _, meaning in rows_of(each)}
    for owner in ("bundle", "node-service"):
        assert renamed - names_of(DECLARATIONS[owner]) - names_of(DECLARATIONS["job"]) == {""}


def test_a_ready_job_has_an_instance_only_while_it_is_running_or_moving() -> None:
    assert {name for name in names_of(DECLARATIONS["job"]) if meaning_of("job", name).has_instance} == {
        "Running",
        "Moving",
    }
