"""Job files end to end: loaded relative to the manifest, updated with and without a signal, and rolled back."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.fleet import Fleet, a_fleet
from tests.support.waiting import until

SHOW = """\
echo "conf $(cat conf/app.toml) key $(cat tls/key)"
"""
BUNDLE = """\
apiVersion: rmctl/v1
kind: bundle
metadata: {name: site}
spec:
  pool: default
  jobs:
    - jobName: web
      command: [sh, -c, "trap '. ./show.sh' HUP; . ./show.sh; while :; do sleep 0.1; done"]
      files:
        show.sh: {from: ./show.sh}
        conf/app.toml: VERSION
        tls/key: {secret: site, key: tls}
      reloadSignal: HUP
      requirements: {requiredCapacity: 0.5, onRuntimeFailure: avoidSpare}
"""


@pytest.fixture(scope="module")
def fleet() -> Iterator[Fleet]:
    with a_fleet() as instance:
        instance.server()
        (instance.directory / "show.sh").write_text(SHOW)
        yield instance


def write_manifest(fleet: Fleet, version: str, *, reloads: bool = True) -> str:
    """Write a manifest whose config file contains `version`, and return its path."""
    text = BUNDLE.replace("VERSION", version)
    manifest = fleet.directory / "site.yaml"
    manifest.write_text(text if reloads else text.replace("      reloadSignal: HUP\n", ""))
    return str(manifest)


def apply(fleet: Fleet, manifest: str) -> None:
    applied = fleet.rmctl("apply", "-f", manifest, "--wait")
    assert applied.code == 0, applied.err


def pid(fleet: Fleet) -> str:
    return fleet.rmctl("get", "job/site/primary/web", "-o", "jsonpath={.status.pid}").out


def until_last(fleet: Fleet, line: str) -> None:
    until(lambda: fleet.rmctl("logs", "site/web").out.splitlines(), lambda lines: lines[-1:] == [line])


def files_with(directory: Path, text: str) -> list[str]:
    """Return the names of the files that contain `text`. Symlinks are skipped because they point to in-memory files."""
    files = (path for path in directory.rglob("*") if path.is_file() and not path.is_symlink())
    return [path.name for path in files if text.encode() in path.read_bytes()]


def test_job_files_are_reloaded_rolled_back_and_keep_secrets_off_disk(fleet: Fleet) -> None:
    agent = fleet.agent("node-a")
    assert fleet.rmctl("secret", "set", "site", "tls", stdin="first-private-key").code == 0
    apply(fleet, write_manifest(fleet, "one"))
    until_last(fleet, "conf one key ***")
    first = pid(fleet)

    changed = write_manifest(fleet, "two")
    assert "unchanged; would reload (HUP): conf/app.toml" in fleet.rmctl("plan", "-f", changed).out
    apply(fleet, changed)
    until_last(fleet, "conf two key ***")

    assert fleet.rmctl("secret", "set", "site", "tls", stdin="second-private-key").code == 0
    agent.popen.send_signal(signal.SIGSTOP)
    assert fleet.rmctl("apply", "-f", write_manifest(fleet, "three")).code == 0
    agent.popen.kill()
    agent.popen.wait()
    fleet.restart_agent("node-a")
    until_last(fleet, "conf three key ***")
    assert fleet.rmctl("undo", "bundle/site").code == 0
    until_last(fleet, "conf two key ***")
    assert pid(fleet) == first

    apply(fleet, write_manifest(fleet, "four", reloads=False))
    until_last(fleet, "conf four key ***")
    assert pid(fleet) != first

    described = fleet.rmctl("describe", "job/site/primary/web").out
    assert "secret site, key tls" in described
    assert "private-key" not in described
    assert files_with(fleet.directory, "private-key") == ["site.json"]
