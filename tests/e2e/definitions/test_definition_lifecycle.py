"""The lifecycle of a single-file custom kind through a real server: apply, get, patch, delete and recovery."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.fleet import Fleet
from tests.support.waiting import until

NOTE = '''
"""A note: a file that says what it should."""

from pathlib import Path

from rmctl import Context, Resource, Result, Spec, Status, condition_true, resource_manager

FINALIZER = "example/file"


class NoteSpec(Spec):
    path: str
    text: str = "hello"


class NoteStatus(Status):
    length: int = 0


@resource_manager("note", spec=NoteSpec, status=NoteStatus)
def reconcile(ctx: Context, resource: Resource[NoteSpec, NoteStatus]) -> Result:
    file, text = Path(resource.spec.path), resource.spec.text
    if resource.deleting:
        file.unlink(missing_ok=True)
        return ctx.settled(finalizers=[])
    if FINALIZER not in resource.metadata.finalizers:
        return ctx.requeue(finalizers=[FINALIZER])
    ctx.effects.ensure(
        key=f"write:{resource.metadata.generation}",
        kind="write-file",
        request={"path": str(file), "text": text},
        observe=lambda: str(file) if file.exists() and file.read_text() == text else None,
        apply=lambda: file.write_text(text) and str(file),
    )
    return ctx.settled({"length": len(text)}, conditions=[condition_true("Ready", "Written", f"{file} says so")])
'''

OWNER = """
import subprocess, sys

from rmctl import Spec, condition_true, resource_manager


class OwnerSpec(Spec):
    manifest: str


@resource_manager("owner", spec=OwnerSpec)
def reconcile(ctx, resource):
    command = [sys.executable, "-m", "rmctl", "apply", "-f", "-"]
    subprocess.run(command, input=resource.spec.manifest, text=True, check=True)
    return ctx.settled(conditions=[condition_true("Ready", "Applied")])
"""


@pytest.fixture
def fleet() -> Iterator[Fleet]:
    """Two projects with separate definition directories, and a server configuration that lists both."""
    with tempfile.TemporaryDirectory(prefix="rm") as name:
        directory = Path(name)
        for project in ("site", "shop"):
            (directory / project / ".rm" / "resource-managers").mkdir(parents=True)
        projects = f'default = "{directory / "site"}"\nshop = "{directory / "shop"}"\n'
        (directory / "server.toml").write_text(f"[definitions]\nloadSeconds = 120\n[definitions.projects]\n{projects}")
        instance = Fleet(directory)
        instance.environment["XDG_CONFIG_HOME"] = str(directory / "config")
        yield instance
        instance.end()


def put(fleet: Fleet, project: str, text: str = NOTE, name: str = "note") -> Path:
    path = fleet.directory / project / ".rm" / "resource-managers" / f"{name}.resource_manager.py"
    path.write_text(text)
    return path


def a_note(fleet: Fleet, **spec: Any) -> str:
    spec = {"path": str(fleet.directory / "out.txt"), **spec}
    return json.dumps({"apiVersion": "rmctl/v1", "kind": "note", "metadata": {"name": "hi"}, "spec": spec})


def serve(fleet: Fleet) -> None:
    assert "ready" in fleet.server("--config", str(fleet.directory / "server.toml")).line


@pytest.mark.req("T47", "T48", "T54")
def test_a_custom_resource_is_created_patched_and_deleted(fleet: Fleet) -> None:
    put(fleet, "site")
    serve(fleet)
    created = fleet.rmctl("apply", "-f", "-", "--wait", "--timeout", "300s", stdin=a_note(fleet, text="one"))
    assert (created.code, created.out.splitlines()[0]) == (0, "note/hi created")
    out = fleet.directory / "out.txt"
    assert out.read_text() == "one"
    assert fleet.rmctl("apply", "-f", "-", stdin=a_note(fleet, text="one")).out == "note/hi unchanged\n"
    shown = json.loads(fleet.rmctl("get", "note", "hi", "-o", "json").out)
    assert (shown["status"]["length"], shown["metadata"]["finalizers"]) == (3, ["example/file"])
    assert f"{out} says so" in fleet.rmctl("get", "notes").out
    described = fleet.rmctl("describe", "note/hi").out
    assert "write-file  applied" in described
    assert "Finalizers  example/file" in described
    patched = fleet.rmctl("patch", "note", "hi", "--patch", '{"spec": {"text": "four"}}')
    assert patched.code == 0, patched.err
    assert fleet.rmctl("wait", "note/hi", "--for=Ready", "--timeout", "300s").code == 0
    assert out.read_text() == "four"
    deleted = fleet.rmctl("delete", "note/hi", "--timeout", "300s")
    assert (deleted.code, out.exists()) == (0, False)
    assert "notes" in fleet.rmctl("api-resources").out


BUSY = """
from rmctl import Spec, Status, resource_manager


@resource_manager("busy", spec=Spec, status=Status)
def reconcile(ctx, resource):
    return ctx.requeue_after(0.1)
"""


@pytest.mark.req("T18", "T49")
def test_a_starting_server_does_not_void_its_own_claims(fleet: Fleet) -> None:
    """Voiding a claim during its reconcile would allow a second, concurrent reconcile of the same key."""
    put(fleet, "site", BUSY, "busy")
    settings = fleet.directory / "server.toml"
    settings.write_text(f'logLevel = "debug"\n{settings.read_text()}')
    serve(fleet)
    manifest = "apiVersion: rmctl/v1\nkind: busy\nmetadata: {name: NAME}\nspec: {}\n---\n"
    applied = fleet.rmctl("apply", "-f", "-", stdin="".join(manifest.replace("NAME", name) for name in "abcd"))
    assert applied.code == 0, applied.err
    fleet.end()
    log = fleet.directory / "server.log"
    log.unlink()
    serve(fleet)
    until(log.read_text, lambda text: text.count('"kind": "busy"') >= 8)
    assert "claim lost" not in log.read_text()


def test_a_definition_can_apply_a_resource_of_another_kind(fleet: Fleet) -> None:
    put(fleet, "site")
    put(fleet, "site", OWNER, "owner")
    serve(fleet)
    spec = {"manifest": a_note(fleet, text="one")}
    owner = json.dumps({"apiVersion": "rmctl/v1", "kind": "owner", "metadata": {"name": "o"}, "spec": spec})
    applied = fleet.rmctl("apply", "-f", "-", "--wait", "--timeout", "300s", stdin=owner)
    assert applied.code == 0, applied.err
    assert fleet.rmctl("wait", "note/hi", "--for=Ready", "--timeout", "300s").code == 0
    assert (fleet.directory / "out.txt").read_text() == "one"


def test_explain_shows_the_fields_defined_in_the_current_project(fleet: Fleet) -> None:
    put(fleet, "site")
    put(fleet, "shop", NOTE.replace("text: str", "words: str"))
    serve(fleet)
    explained = fleet.rmctl("explain", "notes.spec")
    assert [line.split() for line in explained.out.splitlines()[-2:]] == [
        ["path", "string", "required"],
        ["text", "string", "default", "hello"],
    ]
    assert "words" in fleet.rmctl("explain", "note.spec", "-p", "shop").out
    assert "length" in fleet.rmctl("explain", "note.status").out
    rejected = fleet.rmctl("explain", "note.spec.pat")
    assert (rejected.code, "did you mean path?" in rejected.err) == (2, True)


@pytest.mark.req("T48")
def test_an_invalid_spec_is_rejected_with_its_line_and_column(fleet: Fleet) -> None:
    put(fleet, "site")
    serve(fleet)
    bad = fleet.directory / "bad.yaml"
    bad.write_text("apiVersion: rmctl/v1\nkind: note\nmetadata: {name: hi}\nspec:\n  path: 3\n  txt: x\n")
    rejected = fleet.rmctl("apply", "-f", str(bad))
    assert rejected.code == 2
    assert f"{bad}:5:3: spec.path: expected a string, got 3" in rejected.err
    assert f"{bad}:6:3: unknown field spec.txt (did you mean text?)" in rejected.err
    assert fleet.rmctl("get", "notes").out == ""
    patched = fleet.rmctl("apply", "-f", "-", "--dry-run=server", stdin=a_note(fleet))
    assert (patched.code, fleet.rmctl("get", "notes").out) == (0, "")


@pytest.mark.req("T47")
@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("def (", "line 1: "),
        (
            NOTE.replace('resource_manager("note"', 'resource_manager("memo"'),
            'defines "memo", but the filename requires "note"',
        ),
        ("import os; os._exit(4)", "the process exited while loading it"),
    ],
    ids=["syntax", "name", "exits"],
)
def test_an_invalid_definition_file_fails_the_apply_with_a_reason(fleet: Fleet, text: str, reason: str) -> None:
    put(fleet, "site", text)
    serve(fleet)
    rejected = fleet.rmctl("apply", "-f", "-", stdin=a_note(fleet))
    assert rejected.code == 2
    assert reason in rejected.err
    assert fleet.rmctl("get", "notes").out == ""


@pytest.mark.req("T14", "CX7", "T47")
def test_definitions_with_the_same_name_are_isolated_by_project(fleet: Fleet) -> None:
    put(fleet, "site")
    put(fleet, "shop", NOTE.replace("len(text)", "-1").replace("path: str", "path: str\n    price: int"))
    serve(fleet)
    first = a_note(fleet, text="one")
    second = a_note(fleet, text="two", price=3, path=str(fleet.directory / "other.txt"))
    assert fleet.rmctl("apply", "-f", "-", "-p", "shop", stdin=first).code == 2
    assert fleet.rmctl("apply", "-f", "-", stdin=second).code == 2
    assert fleet.rmctl("apply", "-f", "-", "--wait", "--timeout", "300s", stdin=first).code == 0
    assert fleet.rmctl("apply", "-f", "-", "-p", "shop", "--wait", "--timeout", "300s", stdin=second).code == 0
    lengths = [
        fleet.rmctl("get", "note", "hi", "-p", project, "-o", "jsonpath={.status.length}").out.strip()
        for project in ("default", "shop")
    ]
    assert lengths == ["3", "-1"]
    assert fleet.rmctl("get", "notes", "-p", "nowhere").out == ""
    elsewhere = fleet.rmctl("apply", "-f", "-", "-p", "nowhere", stdin=first)
    assert elsewhere.code == 2
    assert 'no definition of note in project "nowhere"' in elsewhere.err


@pytest.mark.req("T47", "T50")
def test_resources_stall_while_their_definition_is_missing_and_then_recover(fleet: Fleet) -> None:
    path = put(fleet, "site")
    serve(fleet)
    fleet.rmctl("apply", "-f", "-", "--wait", "--timeout", "300s", stdin=a_note(fleet))
    path.unlink()
    assert fleet.rmctl("wait", "note/hi", "--for=condition=Stalled", "--timeout", "300s").code == 0
    assert 'no definition of note in project "default"' in fleet.rmctl("why", "note/hi").out
    put(fleet, "site", NOTE.replace("says so", "is back"))
    until(lambda: "is back" in fleet.rmctl("why", "note/hi").out)
    assert fleet.rmctl("wait", "note/hi", "--for=Ready", "--timeout", "300s").code == 0


@pytest.mark.req("T47")
def test_a_free_form_key_gets_a_generated_name_that_the_cli_hides(fleet: Fleet) -> None:
    put(fleet, "site")
    serve(fleet)
    document = json.loads(a_note(fleet))
    document["metadata"] = {"name": "acme/site#12"}
    applied = fleet.rmctl("apply", "-f", "-", "--wait", "--timeout", "300s", stdin=json.dumps(document))
    assert (applied.code, applied.out.splitlines()[0]) == (0, "note/acme/site#12 created")
    shown = json.loads(fleet.rmctl("get", "note", "acme/site#12", "-o", "json").out)
    assert (shown["metadata"]["name"][:2], shown["metadata"]["key"]) == ("x-", "acme/site#12")
    assert len(shown["metadata"]["name"]) == 18
    assert "annotations" not in shown["metadata"]
    assert fleet.rmctl("get", "notes").out.splitlines()[1].startswith("note/acme/site#12  True")
    selected = fleet.rmctl("get", "notes", "--field-selector", "metadata.key=acme/site#12", "-o", "name")
    assert selected.out == "note/acme/site#12\n"
    again = fleet.rmctl("apply", "-f", "-", stdin=json.dumps(shown))
    assert again.out == "note/acme/site#12 unchanged\n"
    assert fleet.rmctl("describe", "note/acme/site#12").out.startswith("note/acme/site#12: ")
    for args in (("effects",), ("events",), ("why", "note/acme/site#12")):
        output = fleet.rmctl(*args).out
        assert ("note/acme/site#12" in output, shown["metadata"]["name"] in output) == (True, False), output
    (effect,) = json.loads(fleet.rmctl("get", "effects", "-o", "json").out)["items"]
    assert effect["owner"]["resourceKey"] == "acme/site#12"
    deleted = fleet.rmctl("delete", "note/acme/site#12", "--timeout", "300s")
    assert (deleted.code, deleted.out) == (0, "note/acme/site#12 deleted\n")
    assert shown["metadata"]["name"] not in fleet.rmctl("events").out


def test_a_key_with_control_characters_is_rejected(fleet: Fleet) -> None:
    put(fleet, "site")
    serve(fleet)
    document = json.loads(a_note(fleet))
    document["metadata"] = {"key": "a\u0007b"}
    rejected = fleet.rmctl("apply", "-f", "-", stdin=json.dumps(document))
    assert rejected.code == 2
    assert "metadata.key: control characters are not allowed" in rejected.err


@pytest.mark.req("CL1", "CL2", "CL3", "CL4", "CL5")
def test_a_custom_kind_is_listed_and_described_like_a_built_in_one(fleet: Fleet) -> None:
    put(fleet, "site")
    serve(fleet)
    empty = fleet.rmctl("get", "notes")
    assert (empty.code, empty.out, empty.err) == (0, "", "no notes in project default\n")
    fleet.rmctl("apply", "-f", "-", "--wait", "--timeout", "300s", stdin=a_note(fleet))
    header, row = fleet.rmctl("get", "notes").out.splitlines()
    assert header.split() == ["NAME", "READY", "REASON", "AGE", "WHERE", "DETAIL"]
    assert row.split()[:3] == ["note/hi", "True", "Written"]
    described = fleet.rmctl("describe", "note/hi").out
    assert [
        title for title in ("Generation", "Conditions", "Effects", "Finalizers", "Events") if title not in described
    ] == []
    for args in (("get", "notes", "--nope"), ("describe",), ("get", "notes", "-o", "nope"), ("runs", "--nope")):
        rejected = fleet.rmctl(*args)
        assert (rejected.code, rejected.out, rejected.err.startswith("rmctl: error: ")) == (2, "", True)
    for verb in ("get", "runs", "init", "dev"):
        usage = fleet.rmctl(verb, "--help")
        assert (usage.code, f"rmctl {verb}" in usage.out, usage.err) == (0, True, "")


def test_a_stalled_cleanup_is_explained_and_another_delete_retries_it(fleet: Fleet) -> None:
    refusal = """\
        if file.with_suffix(".lock").exists():
            return ctx.settled(conditions=[condition_true("Stalled", "InUse", "the file is locked")])
        file.unlink(missing_ok=True)
"""
    put(fleet, "site", NOTE.replace("        file.unlink(missing_ok=True)\n", refusal))
    serve(fleet)
    assert fleet.rmctl("apply", "-f", "-", "--wait", "--timeout", "300s", stdin=a_note(fleet)).code == 0
    lock = fleet.directory / "out.lock"
    lock.touch()
    assert fleet.rmctl("delete", "note/hi", "--no-wait").code == 0
    assert "Deleting: the file is locked" in fleet.rmctl("wait", "note/hi", "--for=condition=Stalled").err
    described = fleet.rmctl("describe", "note/hi").out
    assert described.splitlines()[0].endswith("the file is locked; waiting for example/file")
    assert "example/file  held by its definition" in described
    assert "Next: rmctl delete note/hi" in described
    lock.unlink()
    assert fleet.rmctl("delete", "note/hi", "--timeout", "60s").code == 0
