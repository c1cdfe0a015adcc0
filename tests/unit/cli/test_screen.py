"""Rich output is used only on a terminal, and user-supplied text is never treated as markup."""

from __future__ import annotations

import re

import pytest

from rmctl.cli.output.progress import LineProgress, Progress, open_progress
from rmctl.cli.output.screen import draw_table
from tests.support.cli_objects import an_object, the_demo
from tests.support.cli_runs import at_terminal
from tests.support.fake_api import FakeApi

MARKUP = "[red]not a colour[/red] :smile: [link=x]y[/]"


@pytest.mark.parametrize(
    ("args", "environment", "drawn"),
    [
        ("get pools", {}, True),
        ("wait pool/local", {}, True),
        ("get pools", {"NO_COLOR": "1"}, False),
        ("wait pool/local", {"NO_COLOR": "1"}, False),
        ("get pools", {"TERM": "dumb"}, False),
        ("get pools -o json", {}, False),
        ("get pools -o yaml", {}, False),
        ("get pools -o name", {}, False),
        ("wait pool/local -o json", {}, False),
    ],
)
@pytest.mark.slow
def test_rich_is_used_only_for_human_readable_output_on_a_colour_terminal(
    api: FakeApi, args: str, environment: dict[str, str], drawn: bool
) -> None:
    api.lists("pools", *the_demo()["pools"])
    text = at_terminal(api, *args.split(), **environment)
    assert text.endswith(f"\ncode 0, rich {drawn}\n")
    assert ("\x1b" in text) == drawn


def test_tables_do_not_interpret_user_text_as_markup(api: FakeApi) -> None:
    api.lists("pools", an_object("pool", "local", ("False", "Broken", MARKUP)))
    assert MARKUP in at_terminal(api, "get", "pools")


def test_progress_does_not_interpret_user_text_as_markup(api: FakeApi) -> None:
    api.lists("pools", an_object("pool", "local", ("False", "Broken", MARKUP)))
    text = at_terminal(api, "wait", "pool/local", "--timeout", "300ms")
    assert f"Broken: {MARKUP}" in text
    assert "code 7" in text


def test_progress_in_a_narrow_terminal_does_not_truncate_names(api: FakeApi) -> None:
    api.lists("pools", an_object("pool", "local", ("False", "Broken", "no node has enough free capacity now")))
    text = re.sub(
        r"\x1b\[[0-9;?]*[a-zA-Z]", "", at_terminal(api, "wait", "pool/local", "--timeout", "300ms", COLUMNS="40")
    )
    assert re.search(r"  pool/local  Broken: no[^\n]*…", text), text


@pytest.mark.parametrize(("width", "lines"), [(80, 2), (40, 3), (30, 4)])
def test_the_detail_of_an_unready_resource_is_wrapped_and_not_truncated(
    width: int, lines: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COLUMNS", str(width))
    detail = "no node has enough free capacity now"
    draw_table([("pool/a", "False", detail), ("pool/b", "True", "")], status=1)
    printed = capsys.readouterr().out
    assert re.sub(r"\s+", " ", printed).strip() == f"pool/a False {detail} pool/b True"
    assert len(printed.splitlines()) == lines


def test_progress_without_a_terminal_prints_one_line_per_state_change(capsys: pytest.CaptureFixture[str]) -> None:
    with open_progress() as progress:
        for state in ("waiting", "waiting", "running"):
            progress.update("job/a", state)
    assert capsys.readouterr().err == "job/a  waiting\njob/a  running\n"
    assert isinstance(progress, LineProgress)
    assert type(open_progress(lines=False)) is Progress
