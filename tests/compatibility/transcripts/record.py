"""Records the scripts on a release: `./dev transcripts VERSION [SCRIPT]...`."""

from __future__ import annotations

import argparse

from tests.compatibility.transcripts.machine import PROGRAMS, a_machine, an_installation
from tests.compatibility.transcripts.recording import RECORDED_RELEASES, write_recording
from tests.compatibility.transcripts.script import list_names, read_script
from tests.support.programs import is_available


def main() -> None:
    parser = argparse.ArgumentParser(prog="./dev transcripts")
    parser.add_argument("version", choices=RECORDED_RELEASES, help="a release in tests/architecture/release_table.py")
    parser.add_argument("scripts", nargs="*", metavar="SCRIPT", help="default: every script that the release can run")
    arguments = parser.parse_args()
    names = list_names(arguments.version)
    if unknown := [name for name in arguments.scripts if name not in names]:
        parser.error(f"{arguments.version} has no script {unknown[0]!r}: choose from {', '.join(names)}")
    if missing := [name for name in PROGRAMS if not is_available(name)]:
        parser.error(f"recording needs {', '.join(missing)}: run ./dev setup and this command as root")

    with a_machine() as machine:
        for script in map(read_script, arguments.scripts or names):
            with an_installation(machine, script, arguments.version) as installation:
                transcript = installation.run(*script.sections)
            print(f"wrote {write_recording(arguments.version, script, transcript)}", flush=True)


if __name__ == "__main__":
    main()
