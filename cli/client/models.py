"""The schemas of kinds: built-in ones from the OpenAPI document of this package, others from the server."""

from __future__ import annotations

from typing import Any, NamedTuple

from rmctl.cli.client.kinds import KindName, find_kind
from rmctl.cli.client.session import Session
from rmctl.cli.errors import UsageProblem

Schema = dict[str, Any]
PATH = "/apis/rmctl/v1/definitions/{kind}/schema"
COMPONENT = "#/components/schemas/"
PREFIX = "rmctl.v1."


class Models(NamedTuple):
    """Schemas by name, in the form of OpenAPI 3."""

    schemas: dict[str, Schema]

    def of(self, kind: str) -> Schema:
        """Raises UsageProblem for a kind without a schema."""
        found = self.schemas.get(PREFIX + kind)
        if found is None:
            raise UsageProblem(f'no schema for "{kind}"')
        return found

    def resolved(self, schema: Schema) -> Schema:
        """The schema with its references and `allOf` replaced. Keys beside a reference take precedence."""
        while True:
            found: Schema = {}
            for part in schema.get("allOf", ()):
                found |= self.resolved(part)
            if "$ref" in schema:
                found |= self.schemas.get(str(schema["$ref"]).removeprefix(COMPONENT), {})
            found |= {key: value for key, value in schema.items() if key not in ("$ref", "allOf")}
            if "$ref" not in found and "allOf" not in found:
                return found
            schema = found


def models(session: Session, word: str) -> tuple[KindName, Models]:
    """A kind and the schemas. Only custom kinds need the server."""
    kind = find_kind(word)
    if kind is not None:
        return kind, built_in()
    kind = session.kind(word)
    found = session.client.get(PATH.format(kind=kind.name), {"project": session.project})
    return kind, Models(found["components"]["schemas"])


def built_in() -> Models:
    """The schemas of the built-in kinds."""
    from rmctl.api.http.openapi.v3 import document

    return Models(document()["components"]["schemas"])
