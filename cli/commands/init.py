"""`rmctl init`: prints a starter manifest."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from rmctl.cli import messages
from rmctl.cli.client.kinds import find_kind
from rmctl.cli.client.session import Session
from rmctl.cli.errors import UsageError
from rmctl.cli.output.terminal import out, print_info
from rmctl.resources.commands import command
from rmctl.resources.names import label_problem

BUNDLE = """\
apiVersion: rmctl/v1
kind: bundle
metadata:
  name: {name}{project}
spec:
  pool: default                          # rmctl get pools
  # resiliencePolicy: {{sameNode: forbid}} # a backup replica on another node
  jobs:
    - jobName: main
      command: [sh, -c, "echo {name} started; exec sleep infinity"]
      requirements:
        requiredCapacity: 0.1            # vCPU
        # requiredHostPorts: [8080/tcp]
        # onRuntimeFailure: drop         # do not restart it after a failure
      # readiness: {{tcp: 8080}}           # rmctl explain bundle.spec.jobs.readiness
      # env: {{LEVEL: info}}
      # secretEnv: {{TOKEN: {{secret: {name}, key: token}}}}   # rmctl secret set {name} token
"""
POOL = """\
apiVersion: rmctl/v1
kind: pool
metadata:
  name: {name}
spec:
  tiers:                                 # tried in this order
    - name: local
      kind: local-servers
      scaleOut: fixed                    # machines that you add: rmctl node join NAME --pool {name}
      packingStrategy: spread
"""
TEMPLATE = """\
apiVersion: rmctl/v1
kind: template
metadata:
  name: {name}{project}
spec:                                    # defaults for jobs with this name or this template
  env: {{LEVEL: info}}
  stopGraceSeconds: 30
"""
STARTERS = {"bundle": BUNDLE, "pool": POOL, "template": TEMPLATE}


def init(
    context: typer.Context,
    kind: Annotated[str, typer.Argument(metavar="bundle|pool|template|resource-manager", help="kind of manifest")],
    name: Annotated[str, typer.Argument(metavar="NAME", help="name of the resource, or of the custom kind")],
) -> int:
    """Print a starter manifest.

    `rmctl init resource-manager NAME` scaffolds a custom kind: its definition, a test and a manifest.
    """
    session: Session = context.obj
    session.output()
    if kind == "resource-manager":
        from rmctl.cli.new_kind import write

        return write(Path.cwd(), name)
    resolved = find_kind(kind)
    if resolved is None or resolved.name not in STARTERS:
        raise UsageError(f'"{kind}": must be one of {", ".join(STARTERS)}, resource-manager')
    problem = label_problem(name)
    if problem:
        raise UsageError(messages.BAD_NAME.format(kind=resolved.name, name=name, problem=problem))
    project = f"\n  project: {session.project}" if session.explicit_project else ""
    out(STARTERS[resolved.name].format(name=name, project=project).rstrip("\n"))
    print_info(f"Next: {command('init', resolved.name, name)} > {name}.yaml, then {command('plan -f', f'{name}.yaml')}")
    return 0
