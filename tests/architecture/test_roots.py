"""The names that this project takes in everybody's import space."""

from __future__ import annotations

import importlib.metadata
import sys

import pytest

import rmctl
from rmctl.resources.version import VERSION
from tests.architecture.tree import PACKAGES, ROOT, project

HATCH = project()["tool"]["hatch"]["build"]["targets"]["wheel"]


def test_the_roots_are_these_and_no_others() -> None:
    """A new root is a decision; it is made here."""
    found = {path.parent.name for path in ROOT.glob("*/__init__.py")} - {"tests", "benchmarks"}
    assert found == set(PACKAGES)


def test_wheel_types_and_contracts_know_the_same_roots() -> None:
    tool = project()["tool"]
    assert [HATCH["packages"], [tool["importlinter"]["root_package"]], tool["mypy"]["files"]] == [["rmctl"]] * 3


@pytest.mark.parametrize("root", ["rmctl"])
def test_the_import_name_hides_nobody_elses_package(root: str) -> None:
    """Neither the standard library nor any locked distribution has a package of that name."""
    owners = {name.lower() for name in importlib.metadata.packages_distributions().get(root, [])}
    assert root not in sys.stdlib_module_names
    assert owners <= {"rmctl-fleet"}


def test_every_package_is_imported_as_a_part_of_rmctl() -> None:
    """Its folder stands in the root, and a link to it in rmctl; migrations and examples ship the same way."""
    links = {path.name: str(path.readlink()) for path in (ROOT / "rmctl").iterdir() if path.is_symlink()}
    assert links == {name: f"../{name}" for name in (*PACKAGES, "migrations", "examples") if name != "rmctl"}


def test_the_version_stands_in_one_place() -> None:
    assert (rmctl.__version__, project()["tool"]["hatch"]["version"]["path"]) == (VERSION, "resources/version.py")
