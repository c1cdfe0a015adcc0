"""The README's deploys, as a real server and two agents report them through a pipe and on a terminal."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator

import pytest

from tests.architecture.tree import ROOT
from tests.support.cli_runs import final_screen, run_at_terminal
from tests.support.fleet import Fleet, a_fleet
from tests.support.waiting import until

SHOP = (ROOT / "examples" / "bundle.json").read_text(encoding="utf-8")
UPDATE = SHOP.replace('"count"', '"env": {"VERSION": "2"}, "count"')
TYPO = UPDATE.replace("http.server", "http.typo")
VARYING = ((r"\b[\d.]+m?s\b", "TIME"), (r"\S*/python3[\d.]*", "python3"))
JOB_LINES = re.compile(r"(?:^job/.*\n)+", re.MULTILINE)


@pytest.fixture(scope="module")
def fleet() -> Iterator[Fleet]:
    with a_fleet() as started:
        started.server()
        for name, address in (("node-a", "127.83.1.11"), ("node-b", "127.83.1.12")):
            started.agent(name, "--address", address, "--engine", "none")
        yield started


def normalized(text: str) -> str:
    """Jobs that start together are reported in the order in which they become ready."""
    for pattern, replacement in VARYING:
        text = re.sub(pattern, replacement, text)
    return JOB_LINES.sub(lambda lines: "".join(sorted(lines[0].splitlines(keepends=True))), text)


def test_the_readmes_deploys(fleet: Fleet, golden: Callable[[str, str], None]) -> None:
    for name, manifest in {"shop": SHOP, "update": UPDATE, "typo": TYPO}.items():
        (fleet.directory / f"{name}.json").write_text(manifest)
    fleet.cwd, transcript = fleet.directory, []
    applies = (f"apply -f {name}.json --wait" for name in ("shop", "update", "typo"))
    for command in (*applies, "undo bundle/shop --wait", "restart shop"):
        if command.startswith("undo"):
            until(lambda: fleet.rmctl("get", "bundle/shop").out, lambda text: "is running generation 2" in text)
        code, out, err = fleet.rmctl(*command.split())
        transcript.append(f"$ rmctl {command}  # exits {code}\n{out}-- stderr\n{err}")
    server = f"unix:{fleet.directory}/rmctl.sock"
    for name in ("shop", "typo"):
        drawn = run_at_terminal(server, "apply", "-f", f"{fleet.directory}/{name}.json", "--wait")
        transcript.append(f"$ rmctl apply -f {name}.json --wait  # on a terminal\n{final_screen(drawn)}")
    golden("cli/deploys.txt", normalized("\n".join(transcript)))


@pytest.mark.night
def test_a_failed_overlap_shows_its_own_masked_output_and_who_undid_it(fleet: Fleet) -> None:
    def apply(script: str, *flags: str) -> str:
        entry = f"{{jobName: web, command: [sh, -c, '{script}'], secretEnvFrom: app, migrationStrategy: overlap}}"
        manifest = f"apiVersion: rmctl/v1\nkind: bundle\nmetadata: {{name: app}}\nspec: {{jobs: [{entry}]}}"
        return fleet.rmctl("apply", "-f", "-", "--wait", *flags, stdin=manifest).err

    assert fleet.rmctl("secret", "set", "app", "--from-env-file", "-", stdin="TOKEN=plum-and-quince\nN=1\n").code == 0
    apply("echo good; exec sleep 1000")
    report = apply("echo bad $TOKEN $N; exit 3", "--undo-on-failure")
    assert "Last output of job/app/primary/web, attempt 2 of generation 2:\n  | bad *** 1\n" in report
    assert fleet.rmctl("wait", "bundle/app").code == 0
    assert "; undone by --undo-on-failure\n" in fleet.rmctl("history", "app").out
