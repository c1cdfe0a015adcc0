"""The verbs: the module of each, imported only when the verb is called, and its line in `rmctl --help`."""

from __future__ import annotations

from typing import NamedTuple


class Verb(NamedTuple):
    """`attribute` of `module` is a function or a Typer; `line` is the summary in `rmctl --help`."""

    module: str
    attribute: str
    line: str
    own_flags: bool = False
    """Whether the verb gives `--server` and the other global flags a meaning of its own."""


GROUPS: dict[str, dict[str, Verb]] = {
    "daily": {
        "apply": Verb("rmctl.cli.commands.apply", "apply", "create or update resources from files"),
        "get": Verb("rmctl.cli.commands.get", "get", "list resources"),
        "describe": Verb("rmctl.cli.commands.describe", "describe", "show the details of a resource"),
        "why": Verb("rmctl.cli.commands.describe", "why", "explain the current state of a resource"),
        "plan": Verb("rmctl.cli.commands.apply", "plan", "show what apply would change and where jobs would run"),
        "wait": Verb("rmctl.cli.commands.lifecycle", "wait", "wait for a condition"),
        "history": Verb("rmctl.cli.commands.changes.history", "history", "list the earlier specs of a resource"),
        "undo": Verb("rmctl.cli.commands.changes.undo", "undo", "go back to an earlier spec, or restore a resource"),
        "delete": Verb("rmctl.cli.commands.changes.delete", "delete", "delete resources"),
        "logs": Verb("rmctl.cli.commands.logs", "logs", "print the output of a job"),
        "exec": Verb("rmctl.cli.commands.logs", "execute", "run a command in the environment of a job"),
        "events": Verb("rmctl.cli.commands.events", "events", "list events"),
        "top": Verb("rmctl.cli.commands.top", "top", "show claimed capacity"),
    },
    "jobs": {
        "run": Verb("rmctl.cli.commands.run", "run", "run one command on a node now"),
        "start": Verb("rmctl.cli.commands.lifecycle", "start", "start stopped jobs"),
        "stop": Verb("rmctl.cli.commands.lifecycle", "stop", "stop scheduling jobs"),
        "restart": Verb("rmctl.cli.commands.lifecycle", "restart", "restart bundles or jobs"),
        "promote": Verb("rmctl.cli.commands.promote", "promote", "continue a paused or halted rollout"),
        "migrate": Verb("rmctl.cli.commands.migrate", "migrate", "move a job to another node"),
        "migration": Verb("rmctl.cli.commands.migrate", "app", "abort the move of a job"),
    },
    "nodes": {
        "cordon": Verb("rmctl.cli.commands.node", "cordon", "stop placing jobs on nodes"),
        "uncordon": Verb("rmctl.cli.commands.drain", "uncordon", "place jobs on nodes again"),
        "drain": Verb("rmctl.cli.commands.drain", "drain", "move all jobs of nodes to other nodes"),
        "evict": Verb("rmctl.cli.commands.drain", "evict", "end all jobs of nodes now"),
        "interrupt": Verb("rmctl.cli.commands.interrupt", "interrupt", "act as if nodes were about to be taken away"),
        "node": Verb("rmctl.cli.commands.node", "app", "add a node, or declare it lost"),
    },
    "repair": {
        "pause": Verb(
            "rmctl.cli.commands.lifecycle", "pause", "stop reconciling resources, or stop all effects of the server"
        ),
        "resume": Verb("rmctl.cli.commands.lifecycle", "resume", "undo pause"),
        "reconcile": Verb("rmctl.cli.commands.lifecycle", "reconcile", "reconcile resources now"),
        "effects": Verb(
            "rmctl.cli.commands.records",
            "effects_app",
            "list external calls, and resolve those with an unknown outcome",
        ),
        "runs": Verb("rmctl.cli.commands.records", "runs_app", "list workflow runs; resume, cancel or fork one"),
        "audit": Verb("rmctl.cli.commands.audit", "audit", "check stored state for consistency"),
        "backup": Verb("rmctl.cli.commands.backup", "backup", "write a verified backup of a running server"),
        "restore": Verb("rmctl.cli.commands.backup", "restore", "restore a data folder from a backup"),
        "doctor": Verb("rmctl.cli.commands.audit", "doctor", "check the health of server, database and machine"),
        "repair": Verb("rmctl.cli.commands.audit", "app", "rebuild the work queue"),
    },
    "as in kubectl": {
        "diff": Verb("rmctl.cli.commands.apply", "diff", "show what apply would change, line by line"),
        "edit": Verb("rmctl.cli.commands.changes.patch", "edit", "edit a resource in a text editor"),
        "patch": Verb("rmctl.cli.commands.changes.patch", "patch", "change fields of a resource"),
        "label": Verb("rmctl.cli.commands.changes.patch", "label", "set or remove labels"),
        "annotate": Verb("rmctl.cli.commands.changes.patch", "annotate", "set or remove annotations"),
        "explain": Verb("rmctl.cli.commands.explain", "explain", "describe the fields of a kind"),
        "api-resources": Verb("rmctl.cli.commands.explain", "api_resources", "list the kinds that the server has"),
        "schema": Verb("rmctl.cli.commands.explain", "schema", "print the JSON Schema of manifests"),
    },
    "setup": {
        "demo": Verb("rmctl.cli.demo.commands", "demo", "run a server, three nodes and examples on this machine"),
        "server": Verb("rmctl.cli.commands.server", "app", "run a server, show its status, or stop it"),
        "agent": Verb("rmctl.cli.commands.agent", "agent", "run the agent of a node", own_flags=True),
        "open": Verb("rmctl.cli.commands.open", "open_pages", "open the web pages in a browser"),
        "config": Verb("rmctl.cli.commands.config", "app", "manage users, contexts and the kubeconfig"),
        "init": Verb("rmctl.cli.commands.init", "init", "print a manifest to start from"),
        "secret": Verb("rmctl.cli.commands.secret", "app", "set, list or delete secrets of jobs"),
        "reserve": Verb("rmctl.cli.commands.reserve", "reserve", "reserve devices and capacity for a time"),
        "dev": Verb("rmctl.cli.demo.commands", "app", "replay a placement decision, or run a fake GitHub API"),
        "completion": Verb("rmctl.cli.completion", "completion", "print a completion script for bash, zsh or fish"),
        "version": Verb("rmctl.cli.commands.version", "version", "print the versions of client and server"),
    },
}
ALIASES = {
    "validate": Verb("rmctl.cli.commands.apply", "validate", "plan --offline"),
    "place": Verb("rmctl.cli.commands.apply", "place", "plan --trace"),
    "queue": Verb("rmctl.cli.commands.get", "queue", "get queue"),
    "spares": Verb("rmctl.cli.commands.get", "spares", "get spare-pools"),
    "metrics": Verb("rmctl.cli.commands.audit", "metrics", "print the metrics of the server"),
}
HIDDEN = {"complete": Verb("rmctl.cli.completion", "complete", "print completions for a shell")}
VERBS = {name: verb for group in (*GROUPS.values(), ALIASES, HIDDEN) for name, verb in group.items()}

GLOBAL_FLAGS = """Global options: -p, -n, --project NAME  --server ADDRESS  --context NAME  -o, --output FORMAT  -h
FORMAT is json, yaml, name, wide or jsonpath=EXPRESSION; not every verb has all of them."""


def overview() -> str:
    """The text of `rmctl --help`."""
    width = max(map(len, VERBS))
    lines = ["usage: rmctl VERB [ARGUMENT]...", ""]
    for group, verbs in {**GROUPS, "aliases": ALIASES}.items():
        lines.append(group)
        lines += [f"  {name.ljust(width)}  {verb.line}" for name, verb in verbs.items()]
    return "\n".join([*lines, "", "`rmctl VERB --help` shows the options of a verb.", "", GLOBAL_FLAGS])
