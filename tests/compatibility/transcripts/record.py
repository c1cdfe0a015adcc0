"""Records the scripts on the previous release: `./dev update transcripts [SCRIPT]...`."""

from __future__ import annotations

import argparse

from tests.compatibility.releases import PREVIOUS
from tests.compatibility.transcripts.machine import PROGRAMS, a_machine, an_installation
from tests.compatibility.transcripts.recording import write_recording
from tests.compatibility.transcripts.script import NAMES, read_script
from tests.support.programs import is_available


def main() -> None:
    parser = argparse.ArgumentParser(prog="./dev update transcripts")
    parser.add_argument("scripts", nargs="*", metavar="SCRIPT", help="default: every script")
    arguments = parser.parse_args()
    if unknown := [name for name in arguments.scripts if name not in NAMES]:
        parser.error(f"there is no script {unknown[0]!r}: choose from {', '.join(NAMES)}")
    if missing := [name for name in PROGRAMS if not is_available(name)]:
        parser.error(f"recording needs {', '.join(missing)}: run ./dev setup and this command as root")

    with a_machine() as machine:
        for script in map(read_script, arguments.scripts or NAMES):
            with an_installation(machine, script, PREVIOUS) as installation:
                transcript = installation.run(*script.sections)
            print(f"wrote {write_recording(script, transcript)}", flush=True)


if __name__ == "__main__":
    main()
