"""Discovering, loading and validating definition files."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rmctl.controllers.definitions.files.discovery import SearchPath
from rmctl.controllers.definitions.files.loading import MAX_SOURCE_BYTES, InvalidDefinition, load, source
from rmctl.controllers.definitions.ipc.runner_process import RunnerLimits
from rmctl.controllers.definitions.runner_pool import RunnerPool
from rmctl.controllers.definitions.server.definitions import Definitions
from rmctl.resources import registry
from rmctl.resources.kind import Unresolved
from rmctl.resources.names import Ref

MINIMAL = """
from rmctl import Spec, resource_manager

class S(Spec):
    size: int = 1

@resource_manager("{name}", spec=S)
def reconcile(ctx, resource):
    return ctx.settled()
"""


def put(directory: Path, name: str, text: str | None = None) -> Path:
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / f"{name}.resource_manager.py"
    path.write_text(MINIMAL.format(name=name) if text is None else text)
    return path


@pytest.mark.req("T47", "CC6")
def test_project_files_take_precedence_over_user_files(tmp_path: Path) -> None:
    user, project = tmp_path / "user", tmp_path / "acme"
    mine = put(user / "resource-managers", "gadget")
    shared = put(user / "resource-managers", "lamp")
    own = put(project / ".rm" / "resource-managers", "gadget")
    directories = SearchPath(user, {"acme": project})
    assert dict(directories.find_files("acme").files) == {"gadget": own, "lamp": shared}
    assert dict(directories.find_files("other").files) == {"gadget": mine, "lamp": shared}
    assert directories.kinds() == {"gadget", "lamp"}
    assert directories.editable_directories() == (own.parent, shared.parent)


@pytest.mark.req("T47", "CC6")
@pytest.mark.parametrize("name", ["Gadget", "9lives", "a_b", "bundle", "pools", "queue", "x" * 64])
def test_file_with_an_invalid_or_reserved_kind_name_is_rejected(tmp_path: Path, name: str) -> None:
    path = put(tmp_path / "resource-managers", name, "")
    listing = SearchPath(tmp_path).find_files("default")
    assert (dict(listing.files), list(listing.rejected)) == ({}, [path])


@pytest.fixture
def directories(tmp_path: Path) -> Iterator[SearchPath]:
    """Directories that are rescanned whenever an unknown kind is looked up, as in a running server."""
    search_path = SearchPath(tmp_path)
    seeker = Definitions(search_path, RunnerPool(RunnerLimits(), None, lambda: 0.0)).refresh
    registry.DEFINITION_SCANNERS.append(seeker)
    yield search_path
    registry.DEFINITION_SCANNERS.remove(seeker)


@pytest.mark.req("T47", "CC6")
def test_file_added_later_is_found_when_its_kind_is_looked_up(directories: SearchPath, tmp_path: Path) -> None:
    assert registry.kind_named("latecomer") is None
    put(tmp_path / "resource-managers", "latecomer")
    kind = registry.kind_named("latecomers")
    assert kind is not None
    assert (kind.name, directories.kinds()) == ("latecomer", {"latecomer"})


@pytest.mark.req("T47", "CC6")
def test_file_with_a_reserved_name_is_not_registered(directories: SearchPath, tmp_path: Path) -> None:
    path = put(tmp_path / "resource-managers", "metrics")
    assert (registry.kind_named("metrics"), directories.paths()) == (None, frozenset())
    assert directories.find_files("default").rejected == {
        path: f"{path}: the name metrics is reserved by rmctl: choose a different name"
    }


@pytest.mark.req("T47", "CC6")
def test_files_without_the_suffix_are_ignored(tmp_path: Path) -> None:
    directory = tmp_path / "resource-managers"
    directory.mkdir()
    (directory / "notes.py").write_text("")
    (directory / "gadget.resource_manager.py.bak").write_text("")
    listing = SearchPath(tmp_path).find_files("default")
    assert (dict(listing.files), dict(listing.rejected)) == ({}, {})


@pytest.mark.req("T47", "CC3")
def test_file_exports_one_definition_matching_its_name(tmp_path: Path) -> None:
    definition = load(put(tmp_path, "gadget"))
    assert (definition.name, definition.deadline, definition.is_async) == ("gadget", 60.0, False)


@pytest.mark.req("T47", "CC3")
@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("", "expected one definition, found none"),
        (MINIMAL.format(name="gadget") + MINIMAL.format(name="gadget").replace("reconcile", "other"), "found 2"),
        (MINIMAL.format(name="lamp"), 'defines "lamp", but the filename requires "gadget"'),
        ("def (", "line 1: "),
        ("\n1 / 0\n", "line 2: ZeroDivisionError: division by zero"),
        ("import sys; sys.exit(4)", "calls sys.exit(4) when it is imported"),
        ("#" * (MAX_SOURCE_BYTES + 1), f"exceeds the limit of {MAX_SOURCE_BYTES} bytes"),
    ],
    ids=["none", "two", "another's name", "syntax", "raises", "exits", "long"],
)
def test_invalid_file_is_rejected_with_the_reason(tmp_path: Path, text: str, why: str) -> None:
    path = put(tmp_path, "gadget", text)
    with pytest.raises(InvalidDefinition) as refused:
        load(path)
    assert str(refused.value).startswith(f"{path}: ")
    assert why in str(refused.value)


@pytest.mark.req("T47")
def test_non_regular_file_is_rejected_without_blocking(tmp_path: Path) -> None:
    pipe, directory = (tmp_path / f"{name}.resource_manager.py" for name in ("pipe", "directory"))
    os.mkfifo(pipe)
    directory.mkdir()
    endless = tmp_path / "endless.resource_manager.py"
    endless.symlink_to("/dev/zero")
    for path in (pipe, directory, endless):
        with pytest.raises(InvalidDefinition, match=": not a regular file"):
            source(path)


@pytest.mark.req("T48")
def test_load_fails_if_the_file_changed_since_it_was_hashed(tmp_path: Path) -> None:
    path = put(tmp_path, "gadget")
    digest = source(path).digest
    assert load(path, digest).name == "gadget"
    path.write_text(path.read_text() + "\n# another one\n")
    with pytest.raises(InvalidDefinition, match="changed since it was hashed"):
        load(path, digest)


def test_definitions_can_import_sibling_modules(tmp_path: Path) -> None:
    shared = tmp_path / "shared_bits.py"
    paths = [put(tmp_path, name, "from shared_bits import SECONDS\n" + MINIMAL.format(name=name)) for name in "ab"]
    digests = []
    for seconds in (5, 7):
        shared.write_text(f"SECONDS = {seconds}\n")
        digests.append({source(path).digest for path in paths})
        assert [load(path).reconcile.__globals__["SECONDS"] for path in paths] == [seconds] * 2
    assert digests[0].isdisjoint(digests[1])
    shared.write_text("\ndef (")
    with pytest.raises(InvalidDefinition, match=r"shared_bits\.py, line 2: "):
        load(paths[0])


class SavingPool(RunnerPool):
    """Modifies the file whenever a runner is about to load it."""

    def acquire(self, path: Path, _digest: str, _project: str = "") -> Any:
        path.write_text(path.read_text() + "#")
        raise InvalidDefinition("changed since it was hashed")


def test_spec_is_validated_again_if_the_file_changes_concurrently(tmp_path: Path) -> None:
    put(tmp_path / "resource-managers", "gadget")
    definitions = Definitions(SearchPath(tmp_path), SavingPool(RunnerLimits(), None, lambda: 0.0))
    for _ in range(2):
        with pytest.raises(Unresolved) as unresolved:
            definitions.propose(Ref("gadget", "g", "default"), {})
        unresolved.value.resolve()


@pytest.mark.req("CC3", "CM1")
@pytest.mark.parametrize(
    ("asked", "why"),
    [
        ('"Gadget", spec=S', "must match"),
        ("7, spec=S", "must match"),
        ('"gadget", spec=dict', "spec: expected a subclass of rmctl.Spec, got <class 'dict'>"),
        ('"gadget", spec=S()', "spec: expected a subclass of rmctl.Spec, got S"),
        ('"gadget", spec=S, status=5', "status: expected a subclass of rmctl.Status, got 5"),
        (
            '"gadget", spec=S, status=type("T", (S,), {"__annotations__": {"observed_generation": int}})',
            "ValueError: status.observedGeneration is reserved: the runtime sets it",
        ),
        (
            '"gadget", spec=S, status=type("T", (S,), {"__annotations__": {"must": int}})',
            "ValueError: status.must: needs a default or an initial_status",
        ),
        ('"gadget", spec=S, deadline=0', "deadline: must be > 0 seconds"),
        ('"gadget", spec=S, deadline=float("nan")', "deadline: must be > 0 seconds"),
        ('"gadget", spec=S, deadline=3601', "at most 3600; use a workflow for longer work"),
        ('"gadget", spec=S, deadline="5"', "deadline: must be > 0 seconds"),
        ('"gadget", spec=S, every="x"', "every: must be at least 1 second"),
        ('"gadget", spec=S, cron="61 * * * *"', 'ValueError: cron: "61 . . . ." is not a valid cron schedule'),
        (
            '"gadget", spec=S, cron="* * * * *", time_zone="Mars/X"',
            'ValueError: time_zone: "Mars/X" is not a known time zone',
        ),
    ],
)
def test_invalid_definition_arguments_are_rejected_at_load_time(tmp_path: Path, asked: str, why: str) -> None:
    path = put(tmp_path, "gadget", MINIMAL.format(name="gadget").replace('"gadget", spec=S', asked))
    with pytest.raises(InvalidDefinition, match=why):
        load(path)


@pytest.mark.req("CC3")
@pytest.mark.parametrize(
    ("head", "body", "why"),
    [
        (
            "def reconcile():",
            "return None",
            "too many positional arguments",
        ),
        ("def reconcile(ctx, resource, more):", "return None", "missing a required argument: 'more'"),
        ("def reconcile(ctx, resource):", "yield ctx.settled()", "not a generator"),
        ("async def reconcile(ctx, resource):", "yield ctx.settled()", "not a generator"),
        ("class Reconcile:", "x = 1", "expected a function of"),
    ],
    ids=["no arguments", "three", "yields", "yields async", "class"],
)
def test_reconcile_with_a_wrong_signature_is_rejected_at_load_time(
    tmp_path: Path, head: str, body: str, why: str
) -> None:
    text = MINIMAL.format(name="gadget").replace("def reconcile(ctx, resource):", head)
    path = put(tmp_path, "gadget", text.replace("return ctx.settled()", body))
    with pytest.raises(InvalidDefinition, match=why) as refused:
        load(path)
    assert "line 7: ValueError: reconcile: " in str(refused.value)


def test_bundled_kind_has_a_short_name() -> None:
    kind = registry.define("pull-request")
    assert registry.kind_named("pr") is kind
    assert kind.short == ("pr",)


def test_a_missing_extra_is_named_with_the_command_that_installs_it(tmp_path: Path) -> None:
    path = tmp_path / "review.resource_manager.py"
    path.write_text("import gidgethub.not_installed\n")
    with pytest.raises(InvalidDefinition, match=r"""install the github extra.*pipx install --force '\.\[github\]'"""):
        load(path)


def test_only_the_original_built_in_kind_names_are_reserved(tmp_path: Path) -> None:
    for name in ("pool", "jobs", "bd", "alert", "drain", "custom-drain"):
        put(tmp_path / "resource-managers", name)
    listing = SearchPath(tmp_path).find_files("default")
    assert {kind: path.name.partition(".")[0] for kind, path in listing.files.items()} == {
        "custom-alert": "alert",
        "custom-drain": "custom-drain",
    }
    assert sorted(path.name.partition(".")[0] for path in listing.rejected) == ["bd", "drain", "jobs", "pool"]
