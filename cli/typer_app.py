"""One verb as a Typer command, built when it is called: a call imports no other verb."""

from __future__ import annotations

import gc
import re
from collections.abc import Iterator
from importlib import import_module
from typing import Any

import typer
from typer.main import get_command

from rmctl.cli.client.session import Session
from rmctl.cli.command_table import GLOBAL_FLAGS, VERBS
from rmctl.cli.errors import ServerRefused, Stalled, TimedOut, UsageProblem

SETTINGS = {"help_option_names": ["-h", "--help"], "max_content_width": 100}
UNWRAPPED = "\b\n"
"""Keeps the line breaks of the paragraph that follows it in a help text."""
LONG_RUNNING = ("server", "agent", "demo")
"""Verbs that keep running."""
GC_THRESHOLD = 700
"""Python's default; short calls run with a higher one (`cli/main.py`)."""


def call(name: str, words: list[str], session: Session) -> int:
    """Run a verb and return its exit code. Raises CliError."""
    built = build(name)
    if not words and built.no_args_is_help:
        raise UsageProblem(
            f"{name}: a verb is required: {', '.join(getattr(built, 'commands', ()))}", hint=f"rmctl {name} --help"
        )
    if name in LONG_RUNNING:
        gc.set_threshold(GC_THRESHOLD)
    try:
        with built.make_context(f"rmctl {name}", words, obj=session) as context:
            code = built.invoke(context)
    except typer.Exit as exited:
        return exited.exit_code
    except typer.TyperException as error:
        raise _usage(error, name) from None
    except typer.Abort:
        raise KeyboardInterrupt from None
    except (ServerRefused, Stalled, TimedOut) as error:
        error.hint = session.scope_commands(error.hint) if error.hint else ""
        raise
    finally:
        if "client" in vars(session):
            session.client.close()
    return code if isinstance(code, int) else 0


def build(name: str) -> Any:
    """The command of a verb. Its usage line shows the required options, and those of its subcommands too."""
    verb = VERBS[name]
    found = getattr(import_module(verb.module), verb.attribute)
    if isinstance(found, typer.Typer):
        built = get_command(found)
        built.help = built.help or f"{verb.line[:1].upper()}{verb.line[1:]}."
    else:
        app = typer.Typer(add_completion=False, rich_markup_mode=None, context_settings=SETTINGS)
        app.command(name, epilog="" if verb.own_flags else UNWRAPPED + GLOBAL_FLAGS)(found)
        built = get_command(app)
    for command in (built, *getattr(built, "commands", {}).values()):
        command.options_metavar = " ".join([*required_options(command), "[OPTIONS]"])
    return built


def command_group() -> typer.Typer:
    """A verb that requires a subcommand."""
    app = typer.Typer(add_completion=False, rich_markup_mode=None, no_args_is_help=True, context_settings=SETTINGS)
    app.callback()(lambda: None)  # without one, Typer turns a group with a single command into that command
    return app


def required_options(command: Any) -> Iterator[str]:
    """Each required option with its value, such as `-f FILE`."""
    for option in command.params:
        if option.param_type_name == "option" and option.required:
            yield f"{option.opts[0]} {option.metavar}"


def _usage(error: typer.TyperException, name: str) -> UsageProblem:
    """An error of Typer, reworded; the hint names the help of the subcommand if there is one."""
    message = " ".join(error.format_message().split()).rstrip(".")
    message = message.replace("is not a valid int range", "is not a whole number")
    context = getattr(error, "ctx", None)
    path = context.command_path if context is not None else f"rmctl {name}"
    hint = _hint(path, message)
    wrong = re.fullmatch(r"No such command '(.*?)'.*", message)
    if wrong and context is not None:
        message = f'{name}: "{wrong[1]}": must be one of {", ".join(getattr(context.command, "commands", ()))}'
    return UsageProblem(message[:1].lower() + message[1:], hint=hint)


def _hint(path: str, message: str) -> str:
    """What to use instead of an option, a verb or an argument that other tools have; else the help of the command."""
    from rmctl.cli.equivalents import MISSING, OPTIONS, SURPLUS

    unknown = re.match(r"No such (?:option|command):? '?([-\w]+)", message)
    word = SURPLUS if "unexpected extra argument" in message else unknown[1] if unknown else None
    if message.startswith("Missing argument"):
        word = MISSING
    return OPTIONS.get(path, {}).get(word or "", f"{path} --help")
