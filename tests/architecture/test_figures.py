"""The published figures are those that `./dev bench` has recorded."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from benchmarks import figures
from benchmarks.results import BenchmarkResult

PAGE = """\
<!-- ./dev bench whole -->

| measurement | result |
|---|---|
| starts | 60 per second |

<!-- ./dev bench -->

| suites | commit |
|---|---|
| `whole` | 1111111 |
"""


@pytest.mark.parametrize("page", figures.PAGES, ids=lambda page: str(page.relative_to(figures.ROOT)))
def test_the_tables_match_the_recorded_results(page: Path) -> None:
    """If this fails, run `python -m benchmarks.figures`."""
    text = page.read_text()
    assert figures.TABLE.search(text)
    assert text == figures.render(text, figures.load())


def test_only_published_suites_are_recorded() -> None:
    assert set(figures.load()) == figures.published_suites()


@pytest.fixture
def page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    page, results = tmp_path / "page.md", tmp_path / "results.json"
    page.write_text(PAGE)
    results.write_text("{}")
    monkeypatch.setattr(figures, "PAGES", (page,))
    monkeypatch.setattr(figures, "RESULTS", results)
    return page


def test_a_run_replaces_its_figures_and_their_commit(page: Path) -> None:
    figures.record("whole", [BenchmarkResult("idle", "3%"), BenchmarkResult("starts", "75 per second")], "2222222")
    assert page.read_text() == PAGE.replace("60", "75").replace("1111111", "2222222")
    assert json.loads(figures.RESULTS.read_text())["whole"]["rows"]["idle"] == {"result": "3%"}


def test_a_run_that_lacks_a_published_figure_changes_nothing(page: Path) -> None:
    with pytest.raises(figures.MissingFigure, match='"starts"'):
        figures.record("whole", [BenchmarkResult("idle", "3%")], "2222222")
    assert page.read_text() == PAGE
    assert figures.load() == {}
