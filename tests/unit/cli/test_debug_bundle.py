"""Redaction of custom resources in a debug bundle."""

from __future__ import annotations

from typing import Any

from pydantic import SecretStr

from rmctl import Spec, Status
from rmctl.api.http.openapi.schemas import schemas
from rmctl.cli.client.schemas import SchemaSet
from rmctl.cli.debug_bundle import Redactor
from rmctl.resources.kind import KindSchema


class Login(Spec):
    user: str = ""
    pass_phrase: SecretStr = SecretStr("")


class GadgetSpec(Spec):
    size: int = 1
    login: Login | None = None
    others: list[Login] = []  # noqa: RUF012  pydantic copies it
    by_host: dict[str, SecretStr] = {}  # noqa: RUF012  as above
    more: dict[str, Any] = {}  # noqa: RUF012  as above


class GadgetStatus(Status):
    seen: str = ""
    session: SecretStr | None = None


def a_redactor() -> Redactor:
    parts = {part: model.model_json_schema() for part, model in (("spec", GadgetSpec), ("status", GadgetStatus))}
    return Redactor("gadget", SchemaSet(schemas(KindSchema("gadget", "d", parts))))


CONDITIONS = [{"type": "Ready", "status": "True", "reason": "Fine", "message": "runs"}]


def test_secret_fields_are_redacted_at_any_depth() -> None:
    redactor = a_redactor()
    spec = {
        "size": 2,
        "login": {"user": "ana", "pass_phrase": "one"},
        "others": [{"user": "bo", "passPhrase": "two"}],
        "byHost": {"a": "three"},
        "more": {"port": 1},
    }
    status = {"seen": "x", "session": "four", "conditions": CONDITIONS, "observedGeneration": 1}
    assert redactor.redact({"kind": "gadget", "spec": spec, "status": status}) == {
        "kind": "gadget",
        "spec": {
            "size": 2,
            "login": {"user": "ana", "pass_phrase": "***"},
            "others": [{"user": "bo", "passPhrase": "***"}],
            "byHost": {"a": "***"},
            "more": {"port": 1},
        },
        "status": {**status, "session": "***"},
    }
    assert redactor.secrets == {"one", "two", "three", "four"}


def test_fields_with_secret_like_names_and_unknown_fields_are_redacted() -> None:
    spec = {"more": {"apiKey": "k", "tokens": ["t", 7], "port": 1}, "gone": {"left": "behind"}}
    assert a_redactor().redact({"spec": spec}) == {
        "spec": {"more": {"apiKey": "***", "tokens": ["***", "***"], "port": 1}, "gone": {"left": "***"}}
    }


def test_all_values_are_redacted_without_a_schema() -> None:
    redacted = Redactor("gadget", None).redact(
        {"spec": {"a": "b", "c": [1]}, "status": {"d": "e", "conditions": CONDITIONS}}
    )
    assert redacted == {"spec": {"a": "***", "c": ["***"]}, "status": {"d": "***", "conditions": CONDITIONS}}
