"""The calls of `ctx` methods that a runner sends, and the validation of their arguments."""

from __future__ import annotations

from typing import Annotated, Any

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from rmctl.api.http.problems import bad_request
from rmctl.resources.canonical_json import MAX_DEPTH, depth
from rmctl.resources.names import MAX_KEY
from rmctl.resources.quoting import describe_type, quoted

Name = Annotated[str, Field(min_length=1, max_length=MAX_KEY)]


class _Arguments(BaseModel):
    model_config = ConfigDict(frozen=True, strict=True, defer_build=True)


class Get(_Arguments):
    kind: Name
    name: Name


class List(_Arguments):
    kind: Name
    labels: dict[str, str]


class Secret(_Arguments):
    name: Name
    key: Name


class SecretKeys(_Arguments):
    name: Name


class Own(_Arguments):
    kind: Name
    name: Name
    spec: dict[str, Any]
    labels: dict[str, str]
    annotations: dict[str, str] = Field(default_factory=dict)
    force: bool
    essential: bool = True
    with_owner_labels: bool = False
    """Whether a new child is returned with the labels that it will have, since no second reconcile may follow."""


class OwnAll(_Arguments):
    """The calls of `own` that a runner has deferred. The answer is the `wanted` child."""

    calls: list[Own]
    wanted: Get | None


class Prune(_Arguments):
    kind: Name
    with_data: bool
    keep: list[Name] = []


class Scale(_Arguments):
    entry: Name
    count: Annotated[int, Field(ge=0)]


class Restart(_Arguments):
    bundle: Name


class Cause(_Arguments):
    text: str


class Traits(_Arguments):
    """What the runner knows about the definition. It sends this first, unless every field has its default."""

    dropped_fields: list[str] = Field(default_factory=list)


Call = Get | List | Secret | SecretKeys | Own | OwnAll | Prune | Scale | Restart | Cause | Traits
BY_METHOD: dict[str, type[Call]] = {
    "get": Get,
    "list": List,
    "secret": Secret,
    "secret_keys": SecretKeys,
    "own": Own,
    "own_all": OwnAll,
    "prune": Prune,
    "scale": Scale,
    "restart": Restart,
    "cause": Cause,
    "traits": Traits,
}


def parse(request: object) -> Call:
    """Raises Problem, which quotes no string, because it may be a secret."""
    model = BY_METHOD.get(str(request.get("method"))) if isinstance(request, dict) else None
    if model is None:
        raise bad_request("this server does not have that method")
    if depth(request) > MAX_DEPTH + (2 if model is OwnAll else 0):
        raise bad_request(f"the arguments are nested more than {MAX_DEPTH} levels deep")
    try:
        return model.model_validate(request)
    except ValidationError as error:
        first = error.errors()[0]
        value = first["input"]
        given = quoted(value) if isinstance(value, int | float) or value == "" else describe_type(value)
        expected = first["msg"].partition(" ")[2]
        raise bad_request(f"{'.'.join(map(str, first['loc']))}: {expected}, got {given}") from None
