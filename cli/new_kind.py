"""`rmctl init resource-manager`: scaffolds a custom kind's definition, tests and example manifest."""

from __future__ import annotations

from pathlib import Path

from rmctl.cli.client.kinds import find_kind
from rmctl.cli.errors import UsageError
from rmctl.cli.output.terminal import out, print_info
from rmctl.controllers.definitions.files.discovery import RESERVED_NAMES
from rmctl.resources.commands import quoted
from rmctl.resources.names import KIND

DEFINITION = '''\
"""The {kind} kind: keeps a file's contents in sync with its spec."""

from pathlib import Path

from rmctl import Context, Resource, Result, Spec, Status, condition_true, resource_manager

FINALIZER = "{kind}/file"


class {name}Spec(Spec):
    """The desired state."""

    path: str
    text: str = "hello"


class {name}Status(Status):
    """The observed state. Every field needs a default, which is its initial value."""

    path: str = ""
    length: int = 0


@resource_manager(
    "{kind}",
    spec={name}Spec,
    status={name}Status,
    watch=lambda resource: [resource.spec.path],
    every=600,  # rmctl cannot see changes outside it, so check them every ten minutes
    derive_ready=True,  # a child that becomes ready updates Ready without a call of this function
    plan=True,  # `rmctl plan` calls this function, with ctx.dry_run set
    logs="operators",  # who may read its output with `rmctl logs`
)
def reconcile(ctx: Context, resource: Resource[{name}Spec, {name}Status]) -> Result:
    """Called whenever something may have changed: compares, fixes what differs, and returns the status."""
    if ctx.dry_run:  # call ctx.own above this line, and change things outside rmctl only below it
        return ctx.settled()

    file, text = Path(resource.spec.path), resource.spec.text
    written = Path(resource.status.path)
    if (resource.deleting or written != file) and written.is_file():
        written.unlink()
    if resource.deleting:
        return ctx.settled(finalizers=[])
    if written != file:  # store the path first, so that the file is deleted even after a crash
        return ctx.requeue({name}Status(path=str(file)), finalizers=[FINALIZER])

    if not file.is_file() or file.read_bytes() != text.encode():
        print(f"writing {{file}}")
        file.write_bytes(text.encode())
    status = {name}Status(path=str(file), length=len(text))
    return ctx.settled(status, conditions=[condition_true("Ready", "Written", f"{{file}} is up to date")])
'''
TEST = '''\
"""Tests for the {kind} kind."""

from pathlib import Path

from rmctl.testing import Trial

DEFINITION = Path(__file__).parent.parent / ".rm" / "resource-managers" / "{kind}.resource_manager.py"


def test_the_file_is_written(tmp_path: Path) -> None:
    file = tmp_path / "out.txt"
    with Trial(DEFINITION) as trial:
        trial.apply("one", {{"path": str(file), "text": "hi"}})
        trial.run()
        assert file.read_text() == "hi"
        assert trial.get("one").ready
        assert trial.get("one").status["length"] == 2


def test_a_deleted_file_is_written_again(tmp_path: Path) -> None:
    file = tmp_path / "out.txt"
    with Trial(DEFINITION) as trial:
        trial.apply("one", {{"path": str(file)}})
        trial.run()
        file.unlink()
        trial.wake("one")  # on a server, `watch` does this
        trial.run()
        assert file.read_text() == "hello"


def test_a_new_path_removes_the_old_file(tmp_path: Path) -> None:
    with Trial(DEFINITION) as trial:
        for name in ("old.txt", "new.txt"):
            trial.apply("one", {{"path": str(tmp_path / name)}})
            trial.run()
        assert [file.name for file in tmp_path.iterdir()] == ["new.txt"]


def test_deleting_the_resource_removes_the_file(tmp_path: Path) -> None:
    file = tmp_path / "out.txt"
    with Trial(DEFINITION) as trial:
        trial.apply("one", {{"path": str(file)}})
        trial.run()
        assert file.exists()
        trial.delete("one")
        trial.run_for(60)
        assert trial.get("one") is None
        assert not file.exists()


def test_a_resource_with_an_invalid_path_can_be_deleted(tmp_path: Path) -> None:
    with Trial(DEFINITION) as trial:
        trial.apply("one", {{"path": str(tmp_path / "nowhere" / "out.txt")}})
        trial.run_for(60)
        assert not trial.get("one").ready
        trial.delete("one")
        trial.run_for(60)
        assert trial.get("one") is None
'''
MANIFEST = """\
apiVersion: rmctl/v1
kind: {kind}
metadata:
  name: one
spec:
  path: {root}/one.txt
  text: hello
"""


def write(directory: Path, kind: str) -> int:
    """Write the three files under a directory. Raises UsageError if any of them already exists."""
    if not KIND.fullmatch(kind):
        raise UsageError(f'resource-manager "{kind}": must match {KIND.pattern}')
    if find_kind(kind) is not None or kind in RESERVED_NAMES:
        raise UsageError(f"resource-manager {kind}: the name is reserved")
    substitutions = {"kind": kind, "name": "".join(part.title() for part in kind.split("-")), "root": str(directory)}
    files = {
        directory / ".rm" / "resource-managers" / f"{kind}.resource_manager.py": DEFINITION,
        directory / "tests" / f"test_{kind.replace('-', '_')}.py": TEST,
        directory / f"{kind}.yaml": MANIFEST,
    }
    existing = [path for path in files if path.exists()]
    if existing:
        raise UsageError(f"{existing[0].relative_to(directory)} already exists")
    for path, text in files.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text.format(**substitutions), encoding="utf-8")
        out(str(path.relative_to(directory)))
    print_info(f"Next: start `rmctl server` in this directory, then run {quoted('apply -f', f'{kind}.yaml', '--wait')}")
    print_info("To send the kind to a fleet instead: rmctl setup SERVER --definitions .rm")
    return 0
