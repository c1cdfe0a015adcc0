"""Stock kubectl explains, validates and applies custom kinds just like built-in kinds."""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.cli_runs import CliResult
from tests.support.fleet import Fleet

pytestmark = pytest.mark.needs("kubectl")
NOTE = '''
from typing import Any

from pydantic import Field

from rmctl import Spec, Status, condition_true, resource_manager

class Page(Spec):
    """One page of a note."""

    text: str
    left: list["Page"] = Field(default_factory=list, description="What lies below it.")

class NoteSpec(Spec):
    """What a note says."""

    title: str = Field(description="The first line.")
    size: int = Field(default=1, ge=1, le=9)
    colour: str | None = None
    pages: tuple[Page, ...] = ()

class NoteStatus(Status):
    length: int = 0

@resource_manager("note", spec=NoteSpec, status=NoteStatus)
def reconcile(ctx: Any, resource: Any) -> Any:
    return ctx.settled({"length": len(resource.spec.title)}, conditions=[condition_true("Ready", "Written")])
'''
ODD = """
from pydantic import ConfigDict, Field

from rmctl import Spec, resource_manager

class OddSpec(Spec):
    model_config = ConfigDict(json_schema_extra={"type": 7, "required": "all", "items": "$ref"})
    size: int = Field(default=1, json_schema_extra={"items": 3, "description": ["x"], "properties": [1]})

@resource_manager("odd", spec=OddSpec)
def reconcile(ctx, resource):
    return ctx.settled()
"""
FILES = {"note": NOTE, "odd": ODD, "broken": "def (", "gone": "import os; os._exit(3)"}


class Kubectl:
    """Runs the installed kubectl against a server that has loaded these definition files."""

    def __init__(self, fleet: Fleet) -> None:
        config = fleet.rmctl("config", "kubeconfig")
        assert config.code == 0, config.err
        path = fleet.directory / "kubeconfig"
        path.write_text(config.out)
        self._environment = {**os.environ, "KUBECONFIG": str(path), "HOME": str(fleet.directory)}

    def __call__(self, *args: str, stdin: str = "") -> CliResult:
        command = ["kubectl", *args]
        result = subprocess.run(
            command, env=self._environment, input=stdin, capture_output=True, text=True, check=False
        )
        return CliResult(result.returncode, result.stdout, result.stderr)


@pytest.fixture(scope="module")
def fleet() -> Iterator[Fleet]:
    with tempfile.TemporaryDirectory(prefix="rm") as name:
        directory = Path(name)
        definitions = directory / ".rm" / "resource-managers"
        definitions.mkdir(parents=True)
        for kind, text in FILES.items():
            (definitions / f"{kind}.resource_manager.py").write_text(text)
        (directory / "server.toml").write_text("[definitions]\nloadSeconds = 120\n")
        started = Fleet(directory)
        started.cwd = directory
        started.environment |= {"XDG_CONFIG_HOME": str(directory / "config")}
        started.server("--http", "https://127.0.0.1:0", "--config", str(directory / "server.toml"))
        yield started
        started.end()


@pytest.fixture(scope="module")
def kubectl(fleet: Fleet) -> Kubectl:
    return Kubectl(fleet)


def a_note(name: str, **spec: Any) -> str:
    return json.dumps({"apiVersion": "rmctl/v1", "kind": "note", "metadata": {"name": name}, "spec": spec})


def test_explain_shows_the_fields_that_the_file_declares(kubectl: Kubectl) -> None:
    result = kubectl("explain", "notes.spec")
    assert result.code == 0, result.err
    fields = {line.split()[0]: line.split()[1:] for line in result.out.splitlines() if "\t<" in line}
    assert fields["title"] == ["<string>", "-required-"]
    assert fields["size"] == ["<integer>"]
    assert "What a note says." in result.out
    pages = kubectl("explain", "note.spec.pages.left")
    assert ("What lies below it." in pages.out, "text" in pages.out) == (True, True)
    status = kubectl("explain", "note.status").out
    assert [name for name in ("length", "conditions", "workflowRun", "observedGeneration") if name not in status] == []


def test_apply_is_validated_against_the_definitions_model(kubectl: Kubectl) -> None:
    assert kubectl("apply", "-f", "-", stdin=a_note("one", title="hello")).out == "note.rmctl/one created\n"
    assert kubectl("apply", "-f", "-", stdin=a_note("one", title="hello")).out == "note.rmctl/one unchanged\n"
    assert kubectl("wait", "--for=condition=Ready", "note/one", "--timeout=300s").code == 0
    assert kubectl("get", "note", "one", "-o", "jsonpath={.status.length}").out == "5"
    for spec, field in (({"title": "x", "colr": "red"}, "colr"), ({"size": 3}, "title"), ({"title": 5}, "title")):
        rejected = kubectl("apply", "-f", "-", stdin=a_note("two", **spec))
        assert (rejected.code, field in rejected.err) == (1, True), rejected.err
    assert kubectl("apply", "--dry-run=server", "-f", "-", stdin=a_note("two", title="x", size=10)).code == 1
    assert kubectl("get", "note", "two").code == 1


def test_a_malformed_or_missing_schema_does_not_affect_other_kinds(kubectl: Kubectl) -> None:
    assert "requiredCapacity" in kubectl("explain", "bundle.spec.jobs.requirements").out
    assert "size" in kubectl("explain", "odd.spec").out
    broken = kubectl("explain", "broken")
    assert (broken.code, "rmctl explain broken -p PROJECT" in broken.out) == (0, True)
    assert kubectl("explain", "gone.spec").code == 0


def test_every_reference_in_the_openapi_document_resolves(fleet: Fleet, kubectl: Kubectl) -> None:
    index = json.loads(kubectl("get", "--raw", "/openapi/v3").out)["paths"]
    document = kubectl("get", "--raw", index["apis/rmctl/v1"]["serverRelativeURL"]).out
    schemas = json.loads(document)["components"]["schemas"]
    referenced = {part.partition('"')[0] for part in document.split('"#/components/schemas/')[1:]}
    assert referenced <= set(schemas)
    assert "rmctl.v1.note.spec.Page" in schemas
    assert schemas["rmctl.v1.broken.spec"]["x-kubernetes-preserve-unknown-fields"] is True


def test_explain_reflects_a_changed_definition_file(fleet: Fleet, kubectl: Kubectl) -> None:
    path = fleet.directory / ".rm" / "resource-managers" / "note.resource_manager.py"
    path.write_text(NOTE.replace("colour: str", "paint: str"))
    try:
        assert "paint" in kubectl("explain", "note.spec").out
    finally:
        path.write_text(NOTE)
