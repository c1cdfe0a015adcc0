"""`rmctl setup --definitions DIR --plan`: shows what the owners would do to their children under new definitions."""

from __future__ import annotations

from rmctl.cli.client.pruning import pruned_lines
from rmctl.cli.client.session import DEFAULT_PROJECT
from rmctl.cli.commands.apply import fits, print_plan
from rmctl.cli.errors import UNSCHEDULABLE, CliError
from rmctl.cli.output.terminal import out, out_lines, safe, warn
from rmctl.cli.setup.connection import Connection
from rmctl.cli.setup.host import configuration
from rmctl.cli.setup.plan import SetupPlan
from rmctl.cli.views.previews import disruption_lines, launch_lines, refuse_incomplete
from rmctl.resources.commands import command
from rmctl.resources.version import is_older

FIRST_VERSION = "0.7.0"


def print_definitions_plan(plan: SetupPlan, server: Connection) -> int:
    """Return the exit code that `rmctl plan` would have. Raises CliError."""
    out()
    if plan.new_definitions is None:
        out("The definitions are unchanged.")
        return 0
    if plan.fleet is None or is_older(plan.fleet.version, FIRST_VERSION):
        problem = f"--plan needs a running server of version {FIRST_VERSION} or newer"
        raise CliError(problem, hint=f"first run {command('setup', server.target)}, without --definitions")
    response = server.call(configuration.plan_definitions, plan.server_data, plan.new_definitions)
    for warning in response["warnings"]:
        warn(safe(warning))
    items, pruned = response["items"], response.get("pruned", [])
    for project in sorted({each["project"] for each in (*items, *pruned)}):
        out(safe(f'With the new definitions, in project "{project}":'))
        print_plan([each for each in items if each["project"] == project])
        out_lines(pruned_lines({"pruned": [each for each in pruned if each["project"] == project]}, "would be pruned"))
    out_lines(disruption_lines(response, DEFAULT_PROJECT))
    out_lines(launch_lines(response))
    refuse_incomplete(response["admission"])
    if not (items or pruned):
        out("No child would change" + (", apart from what the warnings leave open." if response["warnings"] else "."))
    return 0 if all(map(fits, items)) else UNSCHEDULABLE
