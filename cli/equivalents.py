"""Words of kubectl, docker, systemctl and Nomad that rmctl does not have, and the commands that do the same."""

from __future__ import annotations

RESOURCES = "`rmctl get resources` shows everything and its state, `rmctl server status` the server"
JOBS = "`rmctl get jobs` lists what runs"
SERVICES = "`rmctl get node-services` lists jobs with a copy on every node"
BUNDLES = "`rmctl get bundles` lists the bundles, which describe the jobs"
NODES = "`rmctl get nodes` lists the machines"
PROJECTS = "`rmctl get resources -A` lists the resources of all projects"
APPLY = "`rmctl apply -f FILE` creates and changes resources, `rmctl init bundle NAME` prints a file to start from"
MIGRATE = "`rmctl migrate JOB` moves a job to another node"
EXEC = "`rmctl exec JOB -- COMMAND` runs a command in the folder of a job, without a terminal"
VERSION = "`rmctl version` and `rmctl server status` describe the server"

VERBS: dict[str, str] = {
    **dict.fromkeys(("status", "state", "stat", "show", "info", "health"), RESOURCES),
    **dict.fromkeys(("ps", "ls", "list", "jobs"), JOBS),
    "job": "the verb comes first, such as `rmctl get jobs` or `rmctl stop BUNDLE/JOB`",
    **dict.fromkeys(("create", "replace", "set", "expose", "deploy", "add", "up"), APPLY),
    **dict.fromkeys(("rm", "remove", "destroy", "down", "purge"), "`rmctl delete KIND/NAME` deletes a resource"),
    "kill": "`rmctl stop JOB --now` stops a job and its process",
    "rollout": "`rmctl restart bundle/NAME` starts a roll-out, `rmctl wait bundle/NAME` waits for it, `rmctl undo"
    " bundle/NAME` goes back",
    **dict.fromkeys(("rollback", "revert"), "`rmctl undo KIND/NAME` goes back to an earlier spec"),
    "scale": "`count` in a job of a bundle sets its number of replicas: `rmctl edit bundle/NAME`",
    "autoscale": "jobs have a fixed number of replicas, their `count`; the elastic tiers of a pool scale its nodes",
    "taint": "`rmctl edit node/NAME` sets `taints`",
    **dict.fromkeys(("move", "relocate", "reschedule", "transfer", "live-migrate"), MIGRATE),
    "reload": "`rmctl restart JOB` restarts a job",
    **dict.fromkeys(
        ("enable", "disable"), "jobs start by themselves; `rmctl stop JOB` and `rmctl start JOB` change that"
    ),
    **dict.fromkeys(("attach", "ssh", "shell", "cp"), EXEC),
    "port-forward": "jobs listen on the address of their node: `rmctl get jobs -o wide`",
    **dict.fromkeys(("api-versions", "cluster-info"), VERSION),
    **dict.fromkeys(
        ("auth", "login", "whoami"), "`rmctl config --help` lists the commands for users, tokens and contexts"
    ),
    **dict.fromkeys(("log", "tail", "journal"), "`rmctl logs JOB` prints the output of a job"),
    **dict.fromkeys(("inspect", "cat"), "`rmctl describe KIND/NAME` shows the details of a resource"),
}
"""Verb to hint. They stand before any guess by spelling, which would take `status` for `start`."""

KINDS: dict[str, str] = {
    **dict.fromkeys(("pod", "pods", "container", "containers", "process", "processes", "task", "tasks"), JOBS),
    **dict.fromkeys(("service", "services", "svc", "unit", "units", "app", "apps", "alloc", "allocs"), JOBS),
    **dict.fromkeys(("deployment", "deployments", "deploy", "statefulset", "statefulsets", "sts"), BUNDLES),
    **dict.fromkeys(("replicaset", "replicasets", "rs"), BUNDLES),
    **dict.fromkeys(("daemonset", "daemonsets", "ds"), SERVICES),
    **dict.fromkeys(("machine", "machines", "host", "hosts", "servers", "agent", "agents"), NODES),
    **dict.fromkeys(("project", "projects", "namespace", "namespaces", "ns"), PROJECTS),
    **dict.fromkeys(("secret", "secrets"), "`rmctl secret list` lists the secrets"),
    **dict.fromkeys(("user", "users"), "`rmctl config users` lists the users"),
    **dict.fromkeys(("context", "contexts"), "`rmctl config contexts` lists the contexts"),
    "server": "`rmctl server status` describes the server",
}
"""Kind to hint."""

NO_TERMINAL = "commands get no terminal, so interactive programs do not work; -i passes stdin"
SINCE = "--since takes a duration such as 1h, or a time such as 2026-01-31T10:00:00Z"
SURPLUS = "ARGUMENT"
"""Stands for an argument more than the command takes."""
MISSING = "MISSING"
"""Stands for an argument that the command requires."""
OPTIONS: dict[str, dict[str, str]] = {
    "rmctl exec": {"-t": NO_TERMINAL, "--tty": NO_TERMINAL},
    "rmctl logs": {"--since-time": SINCE, "-p": "--previous prints the attempt before"},
    "rmctl apply": {"-w": "--wait waits until the resources are ready", "-k": "rmctl does not read kustomizations"},
    "rmctl events": {"-f": "-w prints new events"},
    "rmctl get": {
        "--show-labels": "-o wide has a column for labels",
        MISSING: "`rmctl get resources` lists all kinds, with -A those of all projects",
    },
    "rmctl top": {"--sort-by": "the fullest come first"},
    "rmctl secret": {"get": "nobody can read a secret back; `rmctl secret list` shows its keys and digests"},
    "rmctl secret set": {
        SURPLUS: "the value is read from stdin, since other users can read arguments: `rmctl secret set NAME KEY <FILE`"
    },
}
"""Command to hints for options and verbs that it does not have."""
