"""Terminal output for a reconcile that runs in a dev session."""

from __future__ import annotations

from typing import Any

from rmctl.cli.server.workbench import _print_result


def test_a_traceback_is_printed_line_by_line_and_escaped(capsys: Any) -> None:
    metadata = {"kind": "note", "key": "one", "project": "default", "generation": 2}
    request = {"do": "reconcile", "resource": {"metadata": metadata}}
    _print_result(request, {"failed": "ZeroDivisionError", "trace": "Traceback:\n  1/0\n\x1b[31mno colours\n"})
    captured = capsys.readouterr()
    assert captured.err.splitlines() == ["Traceback:", "  1/0", "\\x1b[31mno colours"]
    assert captured.out.endswith("generation 2: failed: ZeroDivisionError\n")
