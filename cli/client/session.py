"""The context of a call: its server, project and output format."""

from __future__ import annotations

import os
import re
import time
from functools import cached_property
from typing import TYPE_CHECKING

from rmctl.cli import messages
from rmctl.cli.client.address import Address, default_address, parse_address
from rmctl.cli.client.contexts import ENVIRONMENT, Context, find_context
from rmctl.cli.client.kinds import KindName, kind_named
from rmctl.cli.errors import UsageProblem
from rmctl.cli.flags import Flags
from rmctl.cli.output.terminal import use_utf8
from rmctl.resources.names import label_problem

if TYPE_CHECKING:
    from rmctl.cli.client.http import Client

DEFAULT_PROJECT = "default"


class Session:
    """One call of rmctl. Files and connections are opened on first use."""

    def __init__(self, flags: Flags) -> None:
        self.flags = flags

    @cached_property
    def context(self) -> Context:
        return find_context(self.flags.context)

    @cached_property
    def address(self) -> Address:
        """From --server, RMCTL_SERVER, the context or the default socket. --context overrides RMCTL_SERVER."""
        named = self.flags.server
        if named is None and self.flags.context is None:
            named = os.environ.get("RMCTL_SERVER")
        named = named or self.context.server
        return parse_address(named) if named else default_address()

    @cached_property
    def project(self) -> str:
        found = self.asked_project or DEFAULT_PROJECT
        problem = label_problem(found)
        if problem:
            raise UsageProblem(messages.BAD_NAME.format(kind="project", name=found, problem=problem))
        return found

    @property
    def asked_project(self) -> str | None:
        """None if neither an option nor the context sets it."""
        return self.flags.project or self.context.project

    def scope_commands(self, text: str, project: str = "") -> str:
        """`text`, whose commands people paste: each names the context of this call, and the project if it needs to.

        `project` is that of the session if empty.
        """
        chosen = project or self.project
        options = f"--context {self.flags.context} " if self.flags.context else ""
        if chosen != (self.context.project or DEFAULT_PROJECT):
            options += f"-n {chosen} "
        return re.sub(r"\brmctl (?=[a-z])", lambda _: f"rmctl {options}", text)

    @cached_property
    def client(self) -> Client:
        from rmctl.cli.client.http import Access, Client

        kept = self.context if self._is_of_context() else Context()
        own = {key: os.environ.get(name) or getattr(kept, key) for key, name in ENVIRONMENT.items()}
        return Client(self.address, Access(**own))

    def _is_of_context(self) -> bool:
        """Whether the credentials of the context may be sent: to its own server, or if --context is given."""
        named = self.context.server
        return self.flags.context is not None or (bool(named) and parse_address(str(named)) == self.address)

    def kind(self, word: str) -> KindName:
        return kind_named(word, self.client)

    def now(self) -> float:
        """Unix seconds."""
        return time.time()

    def output(self, *allowed: str) -> str:
        """The value of `-o`: empty or one of `allowed`; `jsonpath` includes its expression. Raises UsageProblem."""
        text = self.flags.output or ""
        if text and not allowed:
            raise UsageProblem(messages.NO_OUTPUT.format(text=text))
        if text and text.partition("=")[0] not in allowed:
            raise UsageProblem(messages.OUTPUT.format(text=text, allowed=", ".join(allowed)))
        if text == "jsonpath":
            raise UsageProblem("-o jsonpath: an expression is required, such as -o jsonpath={.status.pid}")
        if text not in ("", "wide"):
            use_utf8()
        return text
