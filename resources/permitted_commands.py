"""Adapts suggested commands to a reader who may not run all of them. The server and the client both ask here."""

from __future__ import annotations

import re

from rmctl.resources.names import BUILT_IN_KINDS
from rmctl.resources.records.messages import ask_administrator

SHARED_KINDS = ("node", "pool")
"""The fleet-wide kinds that a project-scoped token may read."""
FLEET_KINDS = {name: kind.name for kind in BUILT_IN_KINDS if not kind.namespaced for name in (kind.name, kind.plural)}
FLEET_VERBS = frozenset(
    {"node", "drain", "evict", "interrupt", "cordon", "uncordon", "doctor", "audit", "effects", "setup", "restore"}
)
OPERATOR_VERBS = frozenset({"migrate", "migration", "protect", "pause", "resume"})
"""What a member may not do even in a personal project."""
READ_VERBS = ("get", "describe")
GLOBAL_FLAGS = re.compile(r"^rmctl(?: (?:-n|--context) \S+)*")
QUOTED_COMMAND = re.compile(r"(?P<verb>\b(?:[Rr]un|you run) )?`(?P<command>rmctl [^`]+)`")
ASKING = {"run ": "ask {} to run", "Run ": "Ask {} to run", "you run ": "{} runs"}
ADMINISTRATOR = "a fleet administrator"


def permitted_step(command: str, *, is_member: bool = False) -> str:
    """Return the command, its closest permitted equivalent, or a suggestion to ask an administrator to run it."""
    permitted = _find_permitted(command, is_member=is_member)
    return ask_administrator(command) if permitted is None else permitted


def for_member(message: str) -> str:
    """Reword the commands in backticks that a member may not run. A stored message cannot know who will read it."""

    def reword(match: re.Match[str]) -> str:
        verb = match["verb"] or ""
        command = match["command"]
        if (permitted := _find_permitted(command, is_member=True)) is not None:
            return f"{verb}`{permitted}`"
        if message[: match.start()].endswith(tuple(ADMINISTRATOR + ending for ending in (" to ", " runs ", "'s "))):
            return match[0]  # it has been reworded already
        if verb:
            return f"{ASKING[verb].format(ADMINISTRATOR)} `{command}`"
        return f"{ADMINISTRATOR}'s `{command}`"

    return QUOTED_COMMAND.sub(reword, message)


def _find_permitted(command: str, *, is_member: bool) -> str | None:
    prefix = GLOBAL_FLAGS.match(command)
    if prefix is None:
        return command
    match command[prefix.end() :].split():
        case ["why", target] if fleet_kind(target) in SHARED_KINDS:
            return f"{prefix[0]} describe {target}"
        case [verb, target, *_] if verb in READ_VERBS and fleet_kind(target) in SHARED_KINDS:
            return command
        case [verb, *_] if verb in FLEET_VERBS or (is_member and verb in OPERATOR_VERBS):
            return None
        case ["pause" | "resume", "server", *_] | ["plan", "--improve" | "--lose", *_] | ["init", "pool", *_]:
            return None
        case [_, target, *_] if fleet_kind(target):
            return None
        case _:
            return command


def fleet_kind(word: str) -> str | None:
    """Return the kind in `KIND/NAME` if it is fleet-wide, otherwise None."""
    name, slash, _ = word.partition("/")
    return FLEET_KINDS.get(name) if slash and word.count("/") == 1 else None
