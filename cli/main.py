"""The `rmctl` entry point: dispatches to a verb, and converts every error to a message and an exit code."""

from __future__ import annotations

import atexit
import errno
import gc
import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from types import TracebackType

TYPE_CHECKING = False  # importing typing would slow down the launcher of Slurm scripts
if TYPE_CHECKING:
    from rmctl.cli.client.session import Session

CLOSED_PIPE = 0
INTERRUPTED = 130
UNIX_MODULES = ("fcntl", "grp", "pwd", "resource", "termios")
GC_THRESHOLD = 50_000
"""Higher than Python's default, since a short-lived command retains nearly all of its objects until it exits."""


def main(words: Sequence[str] | None = None) -> int:
    """Run a command line and return its exit code. An unexpected exception prints one line and exits 1."""
    codes: list[int] = []
    if words is None:
        atexit.register(_exit_before_openssl, codes)  # first, so that it runs last
    codes.append(_main(words))
    return codes[0]


def _exit_before_openssl(codes: Sequence[int]) -> None:
    """OpenSSL's exit handler frees state that a watch's thread may still be using, which would crash the process."""
    if codes and "ssl" in sys.modules and "threading" in sys.modules and sys.modules["threading"].active_count() > 1:
        with suppress(OSError, ValueError):
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(codes[0])


def _main(words: Sequence[str] | None) -> int:
    sys.excepthook = _report_unhandled
    args = list(sys.argv[1:] if words is None else words)
    if args == ["slurm-run"]:  # not a verb, so that it loads none of their libraries: it starts once per task
        from rmctl.cli.slurm import launcher

        return launcher.main()
    if args == ["slurm-bridge"]:
        from rmctl.cli.slurm import bridge

        return bridge.main()
    if words is None:
        from rmctl.cli.command_table import SLURM, SLURM_ABSENT

        program = sys.argv[0].rpartition("/")[2]
        args[:0] = [program] if program in SLURM or program in SLURM_ABSENT else []
    threshold = gc.get_threshold()
    gc.set_threshold(GC_THRESHOLD, *threshold[1:])
    try:
        code = _run_reporting_errors(args)
        sys.stdout.flush()
    except BrokenPipeError:
        return _closed_pipe()
    except KeyboardInterrupt:
        return _interrupted()
    except OSError as error:
        return _write_failed(error)
    finally:
        gc.set_threshold(*threshold)
        if words is None:
            gc.freeze()  # the process is about to exit, so skip the interpreter's final collections
    return code


def _run_reporting_errors(args: list[str]) -> int:
    from rmctl.cli.errors import CliError
    from rmctl.cli.output.terminal import prepare_streams

    prepare_streams()
    try:
        return _run(args)
    except CliError as error:
        from rmctl.cli.reporting import report

        report(error, args)
        return error.exit_code
    except RecursionError:
        from rmctl.cli.reporting import report

        report(CliError("the response is nested too deeply to print"), args)
        return CliError.exit_code


def _run(args: list[str]) -> int:
    from rmctl.resources.version import VERSION

    if args == ["--version"]:
        sys.stdout.write(f"rmctl {VERSION}\n")
        return 0
    if args == ["--launcher"]:  # for rmctl-shims@.service; not a verb, so that it loads none of their libraries
        from rmctl.agent.jobs.launcher import serve

        serve()
    from rmctl.cli.command_table import full_overview, overview
    from rmctl.cli.flags import split

    flags, verb, rest = split(args)
    if (verb, rest) == ("help", ["all"]):
        sys.stdout.write(full_overview() + "\n")
        return 0
    if verb == "help":
        verb, rest = (rest[0], [*rest[1:], "--help"]) if rest and not rest[0].startswith("-") else (None, rest)
    if verb is None:
        if any(word.startswith("-") and word not in ("-h", "--help") for word in rest):
            from rmctl.cli.errors import UsageError

            raise UsageError(f"{rest[0]}: a verb is required", hint="rmctl --help")
        sys.stdout.write(overview() + "\n")
        return 0
    from rmctl.cli.client.session import Session
    from rmctl.cli.errors import ApiStatusError

    session = Session(flags)
    try:
        return _dispatch(session, *_expand_aliases(session, verb, rest))
    except ApiStatusError as error:
        from rmctl.cli.client.name_lookup import mention_shadowed_job

        mention_shadowed_job(session, rest, error)
        is_preview_of_apply = verb in ("plan", "diff", "place") and error.hint
        if error.required_role and not is_preview_of_apply:
            from rmctl.resources.commands import quoted

            line = quoted(verb, *rest, project=session.explicit_project or "")  # without the deployer's --context
            error.hint = f"ask an {error.required_role} to run {line}"
        raise


def _expand_aliases(session: Session, verb: str, args: list[str]) -> tuple[str, list[str]]:
    from rmctl.cli.command_table import expand_shortcut
    from rmctl.cli.flags import replicas_as_argument

    if verb == "scale":
        return verb, replicas_as_argument(args)
    new_verb, *new_args = expand_shortcut([verb, *args])
    if verb == "get" and new_verb != verb:
        from rmctl.cli.client.fetching import mention_bundle, served_kinds
        from rmctl.cli.client.kinds import find_kind

        with session:
            if "--help" in args or "-h" in args or find_kind(args[0], served_kinds(session)):
                return verb, args  # a custom kind wins over the shortcut
            mention_bundle(session, args[0])
    return new_verb, new_args


def _dispatch(session: Session, verb: str, args: list[str]) -> int:
    from rmctl.cli.command_table import SLURM, SLURM_ABSENT, VERBS

    if verb in SLURM_ABSENT:
        from rmctl.cli.slurm import absent

        return absent.explain(verb, args)
    if verb not in VERBS:
        raise _unknown_verb(session, verb, args)
    if verb in SLURM:
        from rmctl.cli.slurm import dispatch

        return dispatch.call(verb, args, session)
    if verb == "get" and args and not any(word.startswith("-") for word in args):
        from rmctl.cli.commands.listing import list_resources

        with session:  # there are no options to parse, and importing Typer would add a third
            return list_resources(session, args)
    from rmctl.cli.typer_app import call

    return call(verb, args, session)


def _unknown_verb(session: Session, verb: str, args: list[str]) -> Exception:
    from rmctl.cli import equivalents
    from rmctl.cli.command_table import VERBS
    from rmctl.cli.errors import UsageError
    from rmctl.resources.suggestions import closest, did_you_mean

    if words := equivalents.translate([verb, *args]):
        return UsageError(f'unknown verb "{verb}"', hint=f"use `{session.command(*words)}`")
    if hint := equivalents.VERBS.get(" ".join([verb, *args[:1]])) or equivalents.VERBS.get(verb):
        return UsageError(f'unknown verb "{verb}"', hint=hint)
    return UsageError(f'unknown verb "{verb}"{did_you_mean(closest(verb, VERBS))}', hint="rmctl help all")


def _report_unhandled(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    """Report an unhandled exception, which is a bug in rmctl. RMCTL_TRACEBACK=1 prints the traceback."""
    if os.environ.get("RMCTL_TRACEBACK"):
        sys.__excepthook__(kind, error, trace)
        return
    from rmctl.cli.output.terminal import print_info

    print_info(f"rmctl: error: {' '.join(f'{kind.__name__}: {error}'.split())}")
    if sys.platform == "win32" or (isinstance(error, ModuleNotFoundError) and error.name in UNIX_MODULES):
        print_info("hint: this command needs Linux or macOS; on Windows, install and run rmctl in WSL")
        return
    print_info("hint: this is a bug in rmctl; set RMCTL_TRACEBACK=1 to print the traceback")


def _closed_pipe() -> int:
    from rmctl.cli.output.terminal import silence_stdout

    silence_stdout()
    return CLOSED_PIPE


def _write_failed(error: OSError) -> int:
    """Return exit code 5 if stdout's disk is full or failing. Re-raises any other OSError."""
    if error.errno not in (errno.ENOSPC, errno.EDQUOT, errno.EIO):
        raise error
    from rmctl.cli.errors import ENVIRONMENT
    from rmctl.cli.output.terminal import silence_stdout

    silence_stdout()
    sys.stderr.write(f"rmctl: error: cannot write: {error.strerror}\n")
    return ENVIRONMENT


def _interrupted() -> int:
    try:
        sys.stdout.flush()
        sys.stderr.write("rmctl: interrupted\n")
    except (OSError, KeyboardInterrupt):
        return INTERRUPTED
    return INTERRUPTED


if __name__ == "__main__":
    sys.exit(main())
