"""Fuzzes our parsers with atheris.

    ./dev suite fuzz [TARGET] [SECONDS]

Without a target, all targets run in turn, for ten minutes each by default. The corpus is stored in .fuzz/TARGET, and
a failing input is saved next to it: add that input to tests/fuzz/test_targets.py. Exits with 1 if a target fails.
"""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

WORK = Path(".fuzz")
DEFAULT_SECONDS = 600
MAX_INPUT_BYTES = 4096
HANG_CPU_SECONDS = 2.0
"""Per-input limit. It is CPU time, so that a busy machine does not look like a hang."""
BLOCKED_SECONDS = 300


def main(arguments: list[str]) -> int:
    seconds = int(arguments.pop()) if arguments and arguments[-1].isdecimal() else DEFAULT_SECONDS
    try:
        import atheris
    except ImportError:
        sys.exit("atheris is not installed: run `./dev suite fuzz`, or install the dependency group `fuzz`")
    with atheris.instrument_imports(include=["rmctl"]):
        from tests.fuzz.targets import TARGETS
    if len(arguments) > 1 or not set(arguments) <= set(TARGETS) or not seconds:
        sys.exit(f"usage: ./dev suite fuzz [{'|'.join(TARGETS)}] [SECONDS]")
    if not arguments:  # libFuzzer exits the process, so each target needs its own
        command = [sys.executable, "-m", "tests.fuzz"]
        failed = [name for name in TARGETS if subprocess.call([*command, name, str(seconds)])]
        print(f"failed: {', '.join(failed)}" if failed else "no target failed")
        return int(bool(failed))
    name = arguments[0]
    target, corpus, dictionary = TARGETS[name], WORK / name, WORK / f"{name}.dict"
    corpus.mkdir(parents=True, exist_ok=True)
    for index, seed in enumerate(target.seeds):
        (corpus / f"seed-{index}").write_bytes(seed)
    dictionary.write_text("".join('"' + "".join(f"\\x{byte:02x}" for byte in word) + '"\n' for word in target.tokens))
    options = {
        "max_total_time": seconds,
        "max_len": MAX_INPUT_BYTES,
        "timeout": BLOCKED_SECONDS,
        "dict": dictionary,
        "artifact_prefix": f"{corpus}-",
        "error_exitcode": 1,
        "print_final_stats": 1,
        "verbosity": 0,
    }
    print(f"fuzzing {name} for {seconds} s", flush=True)
    flags = [f"-{option}={value}" for option, value in options.items()]
    atheris.Setup([sys.argv[0], str(corpus), *flags], with_cpu_limit(target.check))
    atheris.Fuzz()
    return 0


def with_cpu_limit(check: Callable[[bytes], None]) -> Callable[[bytes], None]:
    def hang(*_: object) -> None:
        raise AssertionError(f"one input took more than {HANG_CPU_SECONDS:g} CPU-seconds")

    def limited(data: bytes) -> None:
        signal.setitimer(signal.ITIMER_PROF, HANG_CPU_SECONDS)
        try:
            check(data)
        finally:
            signal.setitimer(signal.ITIMER_PROF, 0)

    signal.signal(signal.SIGPROF, hang)
    return limited


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
