"""A custom kind keeps its name if only one of client and server has a built-in kind of that name."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator

import pytest

from rmctl.resources.names import BUILT_IN_KINDS
from rmctl.resources.version import is_older
from tests.architecture.tree import ROOT
from tests.compatibility.releases import COMMITS, output
from tests.fixtures.releases import release_0_2  # noqa: F401
from tests.support.fleet import Fleet, a_fleet
from tests.support.released_data import write_definition

KINDS = ("volume", "route", "edge", "address")


@pytest.fixture
def current() -> Iterator[Fleet]:
    """Has a definition for each kind, and the manifest `KIND.yaml` of a resource named `disk`."""
    with a_fleet() as fleet:
        fleet.cwd = fleet.directory / "project"
        for kind in KINDS:
            write_definition(fleet.cwd, kind)
            manifest = {"apiVersion": "rmctl/v1", "kind": kind, "metadata": {"name": "disk"}, "spec": {"text": kind}}
            (fleet.cwd / f"{kind}.yaml").write_text(json.dumps(manifest))
        yield fleet


@pytest.mark.parametrize("version", COMMITS)
def test_each_kind_declares_the_release_that_added_it(version: str) -> None:
    source = subprocess.check_output(["git", "show", f"{COMMITS[version]}:resources/names.py"], cwd=ROOT, text=True)
    declared = {kind.name for kind in BUILT_IN_KINDS if not is_older(version, kind.since)}
    assert declared == set(re.findall(r'KindName\("([-a-z]+)"', source)), "set `since` in BUILT_IN_KINDS"


@pytest.mark.slow
def test_an_old_client_reads_and_deletes_the_kind_that_it_writes(current: Fleet, old: Fleet) -> None:
    current.server()
    assert output(old, "apply", "-f", "volume.yaml") == "custom-volume/disk created\n"
    assert output(old, "get", "resources", "-o", "name").split() == ["pool/default", "custom-volume/disk"]
    assert output(old, "get", "volumes", "-o", "name") == "custom-volume/disk\n"
    assert output(old, "delete", "-f", "volume.yaml", "--no-wait") == "custom-volume/disk is being deleted\n"


@pytest.mark.night
@pytest.mark.slow
@pytest.mark.parametrize("newer", ["server", "client"])
def test_every_command_finds_the_custom_kind(current: Fleet, old: Fleet, newer: str) -> None:
    server = old.server()
    output(old, "apply", "--wait", *(word for kind in KINDS for word in ("-f", f"{kind}.yaml")))
    client, prefix = current, ""
    if newer == "server":
        server.popen.terminate()
        server.popen.wait()
        current.server()
        client, prefix = old, "custom-"

    names = [f"{prefix}{kind}/disk" for kind in sorted(KINDS)]
    assert output(client, "get", "resources", "-o", "name").split() == ["pool/default", *names]
    for kind in KINDS:
        name, plural = f"{kind}/disk", "addresses" if kind == "address" else f"{kind}s"
        assert output(client, "get", name, "-o", "jsonpath={.spec.text}").strip() == kind
        assert output(client, "get", plural).splitlines()[1].split()[0] == prefix + name
        output(client, "wait", name)
        output(client, "describe", name)
        assert output(client, "events", name, "-o", "json").count("disk")
        assert output(client, "apply", "-f", f"{kind}.yaml", "--wait").startswith(f"{prefix}{name} unchanged\n")
        output(client, "patch", name, "--patch", '{"spec": {"text": "changed"}}')
        output(client, "undo", name, "--to", "1", "--wait")
        assert output(client, "diff", "-f", f"{kind}.yaml") == ""
    if newer == "server":
        assert output(client, "get", "builtin-volumes,builtin-edges", "-o", "name") == ""
    assert output(client, "delete", "-f", "volume.yaml") == f"{prefix}volume/disk deleted\n"
    output(client, "delete", "route/disk", "edge/disk", "address/disk")
    assert output(client, "get", "resources", "-o", "name") == "pool/default\n"
