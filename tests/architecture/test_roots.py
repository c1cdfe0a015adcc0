"""The top-level import names that this project occupies."""

from __future__ import annotations

import importlib.metadata
import sys

import pytest

import rmctl
from rmctl.resources.version import VERSION
from tests.architecture.tree import PACKAGES, ROOT, project

HATCH = project()["tool"]["hatch"]["build"]["targets"]["wheel"]


def test_there_are_no_unlisted_top_level_packages() -> None:
    """Adding a top-level package must be deliberate, so it requires updating PACKAGES."""
    packages = {path.parent.name for path in ROOT.glob("*/__init__.py")} - {"tests", "benchmarks"}
    assert packages == set(PACKAGES)


def test_the_wheel_mypy_and_import_linter_use_the_same_root_package() -> None:
    tool = project()["tool"]
    assert [HATCH["packages"], [tool["importlinter"]["root_package"]], tool["mypy"]["files"]] == [["rmctl"]] * 3


@pytest.mark.parametrize("root", ["rmctl"])
def test_the_import_name_does_not_shadow_another_package(root: str) -> None:
    """Neither the standard library nor any locked distribution has a package with the same name."""
    owners = {name.lower() for name in importlib.metadata.packages_distributions().get(root, [])}
    assert root not in sys.stdlib_module_names
    assert owners <= {"rmctl-fleet"}


def test_every_package_is_imported_as_a_part_of_rmctl() -> None:
    """Each package lives in the repository root and is symlinked into rmctl, as are migrations and examples."""
    links = {path.name: str(path.readlink()) for path in (ROOT / "rmctl").iterdir() if path.is_symlink()}
    assert links == {name: f"../{name}" for name in (*PACKAGES, "migrations", "examples") if name != "rmctl"}


def test_the_version_has_a_single_source() -> None:
    assert (rmctl.__version__, project()["tool"]["hatch"]["version"]["path"]) == (VERSION, "resources/version.py")
