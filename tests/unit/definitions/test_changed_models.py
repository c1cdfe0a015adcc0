"""Resources stored under an earlier version of a definition's spec or status model."""

from __future__ import annotations

from typing import Annotated, Any, Literal

import pytest
from pydantic import ConfigDict, Field, create_model

from rmctl import Result, Spec, Status, resource_manager
from rmctl.controllers.definitions.runner import stored
from rmctl.testing import Trial


class Place(Spec):
    path: str = ""
    mode: int = 0


class Before(Spec):
    place: Place = Place()
    size: int = 1


class Observed(Status):
    seen: int = 0


class Path(Spec):
    path: str = ""


class NestedLess(Spec):
    place: Path = Path()
    size: int = 1


class Less(Spec):
    place: Place = Place()


class More(Before):
    must: str


class Other(Spec):
    place: Place = Place()
    size: list[str] = ["none"]  # noqa: RUF012  pydantic copies it


class Needing(Status):
    must: int


class Renamed(Status):
    looked: str = ""


def settles(ctx: Any, resource: Any) -> Result:
    return ctx.settled({"seen": 7}, finalizers=["a/b"])


def lets_go(ctx: Any, resource: Any) -> Result:
    ctx.event("Cleaned", f"{resource.spec.place.path} {resource.status!r}")
    return ctx.settled(finalizers=[])


def changed(trial: Trial, **models: Any) -> None:
    """Replace the definition, as if its file had been edited."""
    merged = {"spec": Before, "status": Observed, **models}
    trial._runners._definition = resource_manager("gadget", **merged)(lets_go)


@pytest.fixture
def trial() -> Any:
    with Trial(resource_manager("gadget", spec=Before, status=Observed)(settles)) as trial:
        trial.apply("g", {"place": {"path": "here", "mode": 4}, "size": 2})
        trial.run()
        yield trial


@pytest.mark.req("T11", "T48")
@pytest.mark.parametrize(
    ("models", "status"),
    [
        ({"spec": Less}, "Observed(seen=7)"),
        ({"spec": NestedLess}, "Observed(seen=7)"),
        ({"spec": More}, "Observed(seen=7)"),
        ({"spec": Other}, "Observed(seen=7)"),
        ({"status": Renamed}, "Renamed(looked='')"),
        ({"status": Needing, "initial_status": lambda spec: {"must": spec.size}}, "Needing(must=2)"),
        ({"spec": Less, "status": Needing, "initial_status": lambda spec: {"must": spec.size}}, "Needing()"),
    ],
    ids=["less", "less inside", "more", "another type", "renamed", "initial", "not even initial"],
)
def test_resource_stored_under_an_older_model_can_be_deleted(trial: Trial, models: dict[str, Any], status: str) -> None:
    changed(trial, **models)
    trial.delete("g")
    trial.run()
    assert trial.get("g") is None
    assert f"Cleaned: here {status}" in trial.events("g")


@pytest.mark.req("T48")
def test_field_removed_from_the_model_is_ignored(trial: Trial) -> None:
    changed(trial, spec=NestedLess)
    trial.wake("g")
    trial.run()
    assert trial.events("g")[0] == "Cleaned: here Observed(seen=7)"


@pytest.mark.req("T48")
def test_field_with_an_incompatible_type_fails_the_reconcile(trial: Trial) -> None:
    changed(trial, spec=Other)
    trial.wake("g")
    trial.run()
    assert trial.events("g")[0] == "ReconcileFailed: Invalid: spec.size: expected a list, got 2"


class Git(Spec):
    type: Literal["git"] = "git"
    url: str
    git: Path | None = None


class Tar(Spec):
    type: Literal["tar"] = "tar"
    url: str
    depth: int = 0


class Open(Spec):
    model_config = ConfigDict(extra="allow")
    place: Place | Tar


Source = Annotated[Git | Tar, Field(discriminator="type")]
GIT = {"type": "git", "url": "u"}
OLD_GIT = {**GIT, "depth": 1}
TAR = {"type": "tar", "url": "u", "depth": 1}


@pytest.mark.req("T48")
@pytest.mark.parametrize(
    ("annotation", "old", "expected"),
    [
        (Source, OLD_GIT, GIT),
        (Source | None, OLD_GIT, GIT),
        (Source, {**OLD_GIT, "git": {"path": "p", "mode": 4}}, {**GIT, "git": {"path": "p"}}),
        (Tar | Git | str, OLD_GIT, GIT),
        (Git | Tar, {**TAR, "gone": 1}, TAR),
        (Path | Place, {"path": "p", "mode": 4, "gone": 1}, {"path": "p", "mode": 4}),
        (list[Source], [TAR, OLD_GIT], [TAR, GIT]),
        (dict[int, Git | Tar], {"80": OLD_GIT, "81": TAR}, {"80": GIT, "81": TAR}),
        (Git | dict[str, list[Source | None]], {"git": [None, OLD_GIT]}, {"git": [None, GIT]}),
        (Open | Git, {"place": {"mode": 4, "gone": 1}, "more": 1}, {"place": {"mode": 4}, "more": 1}),
    ],
)
def test_removed_fields_are_ignored_at_any_depth(annotation: Any, old: Any, expected: Any) -> None:
    model = create_model("Holder", __base__=Spec, value=(annotation, None))
    definition = resource_manager("gadget", spec=model, status=model)(settles)
    spec = stored.spec_of(definition, {"value": old, "gone": 1}, deleting=False)
    status = stored.status_of(definition, {"value": old}, spec, deleting=False)
    assert spec == status == model.model_validate({"value": expected})
