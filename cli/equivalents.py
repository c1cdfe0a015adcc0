"""Hints that map kubectl, docker, systemctl and Nomad terms to the equivalent rmctl commands."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile

RESOURCES = "use `rmctl get resources` for the state of all resources, or `rmctl server status` for the server"
JOBS = "use `rmctl get jobs` to list jobs"
SERVICES = "use `rmctl get node-services` to list jobs that run on every node"
BUNDLES = "use `rmctl get bundles` to list bundles, which define jobs"
NODES = "use `rmctl get nodes` to list machines"
PROJECTS = "`rmctl get resources -A` lists the resources of all projects"
APPLY = "`rmctl apply -f FILE` creates and updates resources; `rmctl init bundle NAME` prints a starter manifest"
MIGRATE = "`rmctl migrate JOB` moves a job to another node"
SHELL = "`rmctl exec -it JOB -- sh` opens a shell in a job, and `rmctl run -it -- sh` starts a job for one"
TUNNEL = "`rmctl port-forward JOB PORT` forwards a local port to a job"
VERSION = "`rmctl version` and `rmctl server status` describe the server"
SECRET = "`rmctl secret set NAME KEY <FILE` stores a secret"  # noqa: S105 (a hint, not a password)
VARIABLES = f"change a job's `env` with `rmctl edit bundle/NAME`; {SECRET}"

VERBS: dict[str, str] = {
    **dict.fromkeys(("state", "stat", "show", "info", "health"), RESOURCES),
    **dict.fromkeys(("ls", "list", "jobs"), JOBS),
    "job": "the verb comes first, as in `rmctl get jobs` or `rmctl restart BUNDLE/JOB`",
    **dict.fromkeys(("create", "replace", "set", "expose", "deploy", "add", "up"), APPLY),
    **dict.fromkeys(("rm", "remove", "destroy", "down", "purge"), "`rmctl delete KIND/NAME` deletes a resource"),
    "kill": "`rmctl stop JOB --now` stops a job and its process",
    "rollout": "`rmctl restart bundle/NAME` starts a rollout, `rmctl wait bundle/NAME` waits for it, `rmctl undo"
    " bundle/NAME` reverts it",
    **dict.fromkeys(("rollback", "revert"), "`rmctl undo KIND/NAME` reverts to a previous spec"),
    "releases": "`rmctl history KIND/NAME` lists a resource's previous specs",
    "create secret": SECRET,
    **dict.fromkeys(("config:set", "config:unset", "set env"), VARIABLES),
    "autoscale": "a job has a fixed number of replicas (`count`); a pool's elastic tiers scale its nodes",
    "taint": "set `taints` with `rmctl edit node/NAME`",
    **dict.fromkeys(("move", "relocate", "reschedule", "transfer", "live-migrate"), MIGRATE),
    "reload": "`rmctl restart JOB` restarts a job",
    **dict.fromkeys(
        ("enable", "disable"),
        "jobs start automatically; use `rmctl stop JOB --now` and `rmctl start JOB` to control them",
    ),
    **dict.fromkeys(("attach", "ssh", "shell", "debug"), SHELL),
    **dict.fromkeys(("port", "proxy", "tunnel", "forward"), TUNNEL),
    **dict.fromkeys(("api-versions", "cluster-info"), VERSION),
    **dict.fromkeys(("auth", "whoami"), "`rmctl config --help` lists the commands for users, tokens and contexts"),
    **dict.fromkeys(("log", "tail", "journal"), "`rmctl logs JOB` prints the output of a job"),
    **dict.fromkeys(("inspect", "cat"), "`rmctl describe KIND/NAME` shows the details of a resource"),
}
"""Hints by first word or first two words. They precede spelling suggestions, which would take `state` for `start`."""

COMMANDS = {
    "rollback": "undo",
    "revert": "undo",
    "rollout undo": "undo",
    "rollout status": "wait",
    "rollout restart": "restart",
    "rollout history": "history",
    "releases": "history",
}
"""Commands whose equivalent takes the same resource, so that the hint can be pasted."""

KINDS: dict[str, str] = {
    **dict.fromkeys(("pod", "pods", "container", "containers", "process", "processes", "task", "tasks"), JOBS),
    **dict.fromkeys(("service", "services", "svc", "unit", "units", "app", "apps", "alloc", "allocs"), JOBS),
    **dict.fromkeys(("deployment", "deployments", "deploy", "statefulset", "statefulsets", "sts"), BUNDLES),
    **dict.fromkeys(("replicaset", "replicasets", "rs"), BUNDLES),
    **dict.fromkeys(("cronjob", "cronjobs", "cj"), f"a cron job is a job with a `schedule`; {JOBS}"),
    **dict.fromkeys(("daemonset", "daemonsets", "ds"), SERVICES),
    **dict.fromkeys(("machine", "machines", "host", "hosts", "servers", "agent", "agents"), NODES),
    **dict.fromkeys(("project", "projects", "namespace", "namespaces", "ns"), PROJECTS),
    **dict.fromkeys(("secret", "secrets"), "`rmctl secret list` lists the secrets"),
    **dict.fromkeys(("user", "users"), "`rmctl config users` lists the users"),
    **dict.fromkeys(("context", "contexts"), "`rmctl config contexts` lists the contexts"),
    "server": "`rmctl server status` describes the server",
}
"""Hints by kind."""

SINCE = "--since takes a duration such as 1h, or a time such as 2026-01-31T10:00:00Z"
EXTRA_ARGUMENT = "ARGUMENT"
"""The hint key for an unexpected extra argument."""
MISSING = "MISSING"
"""The hint key for a missing required argument."""
INVALID_ARGUMENT = "INVALID"
"""The hint key for an argument of the wrong type."""
OPTIONS: dict[str, dict[str, str]] = {
    "rmctl run": {
        "--rm": "the command is deleted after --keep; use --keep 0 to delete it immediately",
        "--publish": "--port LOCAL:PORT forwards a local port to the command",
        "--interactive": "use -i or --stdin",
    },
    "rmctl port-forward": {"--address": "local ports are always bound to 127.0.0.1"},
    "rmctl logs": {
        **dict.fromkeys(("-u", "--unit", EXTRA_ARGUMENT), "use `rmctl logs BUNDLE` or `rmctl logs BUNDLE/JOB`"),
        "--since-time": SINCE,
        "-p": "--previous prints the previous attempt",
        "--all-pods": "--all-members merges the output of every member",
    },
    "rmctl apply": {"-w": "--wait waits until the resources are ready", "-k": "rmctl does not support kustomize"},
    "rmctl scale": dict.fromkeys((MISSING, INVALID_ARGUMENT, EXTRA_ARGUMENT), "use `rmctl scale BUNDLE/JOB N`"),
    "rmctl config": {
        "get-contexts": "`rmctl config contexts` lists the contexts",
        "use-context": "`rmctl config use NAME` selects a context",
    },
    "rmctl events": {"-f": "use -w to follow new events"},
    "rmctl get": {
        "--show-labels": "-o wide has a column for labels",
        MISSING: "`rmctl get resources` lists all kinds; add -A to include all projects",
    },
    "rmctl top": {"--sort-by": "the output is always sorted by claimed capacity, highest first"},
    "rmctl secret": {
        "get": "secret values cannot be read back; `rmctl secret list` shows keys and digests",
        "import": "`rmctl secret set NAME --from-env-file FILE` stores a file's variables",
    },
    "rmctl secret set": {
        EXTRA_ARGUMENT: (
            "the value is read from stdin, since other users can read arguments: `rmctl secret set NAME KEY <FILE`"
        )
    },
}
"""Hints for unsupported options and subcommands, by command."""


def translate(words: Sequence[str]) -> list[str]:
    """Return rmctl's words for one of `COMMANDS` and the resource that follows it, or else an empty list."""
    words = list(takewhile(lambda word: not word.startswith("-"), words))
    length = 2 if " ".join(words[:2]) in COMMANDS else 1
    verb, resource = COMMANDS.get(" ".join(words[:length])), "/".join(words[length:])
    if verb is None or not resource:
        return []
    kind, slash, name = resource.partition("/")
    if slash and KINDS.get(kind) == BUNDLES:
        return [verb, f"bundle/{name}"]
    return [verb, *words[length:]]
