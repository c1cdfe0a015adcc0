"""The `rmctl setup` command line."""

from __future__ import annotations

import os
import re
import sys
from contextlib import ExitStack
from importlib.metadata import distribution
from ipaddress import IPv4Network
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from rmctl.cli.client.session import Session
from rmctl.cli.commands.config import read_contexts
from rmctl.cli.errors import CliError, UsageError
from rmctl.cli.output.terminal import out, out_lines, print_info, safe, warn
from rmctl.resources.commands import command_line

if TYPE_CHECKING:
    from rmctl.cli.setup.plan import SetupPlan

ACME_PATCH = '{"spec": {"acme": {"agreeToTerms": true}}}'


def setup(
    context: typer.Context,
    server: Annotated[str, typer.Argument(metavar="SERVER", help="SSH target of the server; a new one is also a node")],
    nodes: Annotated[list[str] | None, typer.Argument(metavar="[NODE]...", help="SSH targets of the nodes")] = None,
    edge: Annotated[list[str] | None, typer.Option(metavar="HOST", help="node that serves routes; repeatable")] = None,
    docker: Annotated[bool, typer.Option("--docker", help="install Docker, which gives process jobs root")] = False,
    network: Annotated[
        str | None, typer.Option(metavar="CIDR", help="network of new nodes' addresses [default: the private one]")
    ] = None,
    wheels: Annotated[
        Path | None, typer.Option(metavar="DIR", help="wheels of the dependencies, for hosts without a package index")
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="only check the hosts and print the plan")] = False,
    yes: Annotated[bool, typer.Option("--yes", help="do not ask for confirmation")] = False,
) -> int:
    """Install this version on hosts over SSH, or upgrade them to it. Repeat it to add a node or to resume.

    Jobs keep running. Exits 3 if a check fails, and 1 if a step fails.
    """
    session: Session = context.obj
    session.output()
    if session.flags.server or session.flags.context:
        raise UsageError("--server and --context do not apply to setup", hint="name the server's host first")
    named = [server, *(nodes or ())]
    edges = tuple(_match_target(host, named) for host in edge or ())
    targets = list(dict.fromkeys(map(_check_target, (*named, *edges))))
    subnet, wheel_files = _parse_network(network), _list_wheels(wheels)

    from rmctl.cli.setup.context import ensure_context
    from rmctl.cli.setup.fitness import list_warnings
    from rmctl.cli.setup.host.releases import DISTRIBUTION
    from rmctl.cli.setup.plan import SetupRequest
    from rmctl.cli.setup.steps import Installer
    from rmctl.cli.setup.summary import describe_plan
    from rmctl.cli.setup.survey import survey
    from rmctl.cli.setup.wheels import rebuild_wheel

    request = SetupRequest(rebuild_wheel(distribution(DISTRIBUTION)), edges, docker, subnet, wheel_files)
    with ExitStack() as cleanup:
        plan, connections = survey(request, targets, cleanup)
        out_lines(describe_plan(plan))
        for host in plan.hosts:
            for warning in list_warnings(request, host):
                warn(safe(warning))
        if dry_run:
            return 0
        out()
        if not yes and any(host.has_changes for host in plan.hosts):
            _confirm()
        Installer(plan, connections, wheels).run()
        if name := ensure_context(plan, connections[server]):
            _print_next_steps(plan, name)
    return 0


def _match_target(host: str, targets: list[str]) -> str:
    """`--edge a` means `root@a` if that is a target. Any other host becomes a node too."""
    return next((target for target in targets if host in (target, target.rpartition("@")[2])), host)


def _check_target(target: str) -> str:
    """A ProxyCommand hands the user and the host name to a shell, and an older ssh does not check them."""
    if not re.fullmatch(r"\w[\w.@:/%+\[\]-]*", target) or "@-" in target:
        raise UsageError(f'"{target}" is not an SSH target', hint="use HOST, USER@HOST or a name from ~/.ssh/config")
    return target


def _parse_network(text: str | None) -> IPv4Network | None:
    try:
        return None if text is None else IPv4Network(text, strict=False)
    except ValueError:
        raise UsageError(f'--network: expected an IPv4 network such as 10.0.0.0/24, got "{text}"') from None


def _list_wheels(directory: Path | None) -> tuple[str, ...] | None:
    if directory is None:
        return None
    if not directory.is_dir():
        raise UsageError(f'--wheels: "{directory}" is not a directory')
    return tuple(path.name for path in directory.glob("*.whl"))


def _confirm() -> None:
    if not sys.stdin.isatty():
        raise UsageError("nothing was changed, because there is no terminal to confirm the plan", hint="add --yes")
    sys.stdout.flush()
    print("Continue? [y/N] ", end="", file=sys.stderr, flush=True)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise CliError("cancelled; nothing was changed")


def _print_next_steps(plan: SetupPlan, context: str) -> None:
    is_selected = read_contexts().get("current-context") == context and not os.environ.get("RMCTL_SERVER")
    flags = () if is_selected else ("--context", context)
    if plan.request.edges and not (plan.fleet and plan.fleet.edge):
        patch = command_line(flags, "patch", ("edge/edge", "--patch", ACME_PATCH))
        print_info(safe(f"For automatic HTTPS certificates, accept Let's Encrypt's terms: {patch}"))
    if any("upgrade" in (host.server, host.agent) for host in plan.hosts):
        verb = "doctor"
    elif plan.request.docker:
        verb = "apply -f compose.yaml"
    else:
        verb = "get nodes"
    print_info(safe(f"Next: {command_line(flags, verb, ())}"))
