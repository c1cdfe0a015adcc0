"""HTTP API paths."""

from __future__ import annotations

from urllib.parse import quote

from rmctl.cli.client.kinds import KindName
from rmctl.cli.client.targets import ALL_PROJECTS, Target

ROOT = "/apis/rmctl/v1"
BATCH = f"{ROOT}/batch"
BATCH_DELETE = f"{ROOT}/batch/delete"
BATCH_PULL = f"{ROOT}/batch/pull"
PLAN = f"{ROOT}/plan"
SURVIVAL = f"{ROOT}/survival"
UNDO = f"{ROOT}/undo"
EVENTS = f"{ROOT}/events"
EFFECTS = f"{ROOT}/effects"
QUEUE = f"{ROOT}/queue"
RUNS = f"{ROOT}/runs"
CONTROL_RUNS = f"{ROOT}/runs/control"
USAGE = f"{ROOT}/jobs/usage"
USAGE_HISTORY = f"{ROOT}/server/usage"
INCIDENTS = f"{ROOT}/server/incidents"
WORKLOAD = f"{ROOT}/workload"
DRAIN = f"{ROOT}/nodes/drain"
INTERRUPT = f"{ROOT}/nodes/interrupt"
UNCORDON = f"{ROOT}/nodes/uncordon"
TOKENS = f"{ROOT}/tokens"
USERS = f"{ROOT}/tokens/users"
EXCHANGE = f"{ROOT}/tokens/exchange"
PAGES = f"{ROOT}/tokens/pages"
WHO_AM_I = "/apis/authentication.k8s.io/v1/selfsubjectreviews"
AUTHORITY = f"{ROOT}/server/authority"
SERVER = f"{ROOT}/server"
MEMBERS = f"{ROOT}/server/members"
STOP = f"{ROOT}/server/stop"
HOLD = f"{ROOT}/server/hold"
RESUME = f"{ROOT}/server/resume"
AUDIT = f"{ROOT}/audit/capacity"
RECORDS = f"{ROOT}/audit/records"
RESOLVE = f"{ROOT}/effects/resolve"
REBUILD = f"{ROOT}/queue/rebuild"
BACKUP = f"{ROOT}/backup"
RETAINED_BACKUPS = f"{ROOT}/backup/kept"
SCHEDULED_BACKUP = f"{ROOT}/backup/scheduled"
METRICS = "/metrics"
VERSION = "/version"


def collection(kind: KindName, project: str) -> str:
    in_project = kind.namespaced and project != ALL_PROJECTS
    return f"{ROOT}/namespaces/{project}/{kind.plural}" if in_project else f"{ROOT}/{kind.plural}"


def item(target: Target, project: str) -> str:
    return f"{collection(target.kind, project)}/{target.name}"


def blob(project: str, digest: str) -> str:
    return f"{ROOT}/namespaces/{quote(project, safe='')}/blobs/{digest}"
