"""Discovering and validating placement plugins."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from rmctl.controllers.plugins.loading import load, sources
from rmctl.resources.validation import Invalid

RACKS = """
from rmctl.plugins import Plugin, Scorer
racks = Plugin(id="racks", scorers=(Scorer("rack-a", lambda request, node: 1, weight=0.5),))
same = racks
"""


def a_file(directory: Path, text: str = RACKS) -> str:
    path = directory / f"plugin{len(list(directory.iterdir()))}.py"
    path.write_text(text)
    return str(path)


def an_entry_point(directory: Path, target: str, text: str = RACKS) -> None:
    """Lay out an entry point the way an installed package does."""
    (directory / "racks_of_ours.py").write_text(text)
    (directory / "racks_of_ours-1.dist-info").mkdir()
    (directory / "racks_of_ours-1.dist-info" / "METADATA").write_text(
        "Metadata-Version: 2.1\nName: racks-of-ours\nVersion: 1\n"
    )
    (directory / "racks_of_ours-1.dist-info" / "entry_points.txt").write_text(f"[rmctl.placement]\nours = {target}\n")


def refusal(*files: str) -> str:
    with pytest.raises(Invalid) as refused:
        load(sources(files))
    return str(refused.value)


def test_plugins_defined_in_a_file_are_loaded(tmp_path: Path) -> None:
    progress: list[int] = []
    assert [plugin.id for plugin in load(sources([a_file(tmp_path)]), progress.append)] == ["racks"]
    assert progress == [0]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (None, "is not a Python file"),
        ("x = 1", "does not define a Plugin"),
        ("raise RuntimeError('no')", "RuntimeError: no"),
        ("raise SystemExit(3)", "SystemExit: 3"),
        ("raise KeyboardInterrupt", "KeyboardInterrupt"),
        ("raise ValueError('two\\nlines')", r"ValueError: two\nlines"),
        ("def x(:", "SyntaxError"),
        (RACKS.replace("rack-a", "packing"), 'scorer id "packing" conflicts with a built-in criterion'),
        (RACKS.replace("rack-a", "racks"), 'duplicate plugin or scorer id "racks"'),
        (RACKS.replace('"racks"', "5"), "a plugin id must be a single-line string, not 5"),
        (RACKS.replace('"rack-a"', "None"), 'plugin "racks": scorers must be Scorer objects with an id and a function'),
        (RACKS.replace("scorers=(", "filters=("), 'plugin "racks": filters must map names to functions'),
        (
            RACKS.replace('"racks"', '"racks", pickers={"gpu": 1}'),
            'plugin "racks": pickers must map names to functions',
        ),
        (RACKS.replace('"racks"', '"racks", admit=1'), 'plugin "racks": admit must be a function'),
    ],
)
def test_a_file_that_cannot_be_used_is_named(tmp_path: Path, text: str | None, expected: str) -> None:
    message = refusal(str(tmp_path / "none.py") if text is None else a_file(tmp_path, text))
    assert message.startswith("settings.placement.plugins")
    assert expected in message


@pytest.mark.parametrize(
    ("target", "expected"),
    [
        ("racks_of_ours:none", "AttributeError: module 'racks_of_ours' has no attribute 'none'"),
        ("nowhere:racks", "ModuleNotFoundError: No module named 'nowhere'"),
    ],
)
def test_broken_entry_point_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, target: str, expected: str
) -> None:
    an_entry_point(tmp_path, target)
    monkeypatch.syspath_prepend(str(tmp_path))
    assert refusal() == f"settings.placement.plugins: entry point ours: {expected}"
    sys.modules.pop("racks_of_ours", None)


def test_entry_point_that_is_not_a_plugin_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    an_entry_point(tmp_path, "racks_of_ours:racks", "racks = 5")
    monkeypatch.syspath_prepend(str(tmp_path))
    assert refusal() == "settings.placement.plugins: entry point ours is not a Plugin"
    sys.modules.pop("racks_of_ours", None)


@pytest.mark.parametrize(
    ("weight", "expected"),
    [
        ("float('nan')", "nan"),
        ("float('inf')", "inf"),
        ("-1", "-1"),
        ("0", "0"),
        ("0.0001", "0.0001"),
        ("1e300", "1e+300"),
        ("'2'", "'2'"),
        ("None", "None"),
        ("True", "True"),
    ],
)
def test_invalid_scorer_weight_is_rejected_with_the_plugin_name(tmp_path: Path, weight: str, expected: str) -> None:
    assert refusal(a_file(tmp_path, RACKS.replace("0.5", weight))) == (
        'settings.placement.plugins: plugin "racks": the weight of scorer "rack-a" must be a number from 0.001 to'
        f" 1000000, not {expected}"
    )
