"""The grid of `describe`: the fields of a resource that people ask for first, by kind."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from rmctl.cli.output.sizes import KIB, size_of
from rmctl.cli.views import moves, peers
from rmctl.cli.views.wire import Document, World, format_number, integer, metadata, spec, status, time_of_day
from rmctl.resources.defaults import pool_of
from rmctl.resources.durations import format_duration
from rmctl.resources.quantities import format_price, format_spend
from rmctl.resources.records.backoff_groups import group_backoffs
from rmctl.resources.records.exits import signal_name

Pair = tuple[str, str]
"""Label and text; two pairs make a line, and an empty one leaves its half of the line blank."""
BLANK: Pair = ("", "")
SHORT_DIGEST = len("sha256:") + 12


def details(document: Document, world: World) -> list[Pair]:
    return BY_KIND.get(str(document.get("kind")), _other)(document, world)


def _other(document: Document, _world: World) -> list[Pair]:
    return [("Generation", _generation(document)), BLANK]


def _generation(document: Document) -> str:
    return f"{metadata(document).get('generation', 0)}, observed {status(document).get('observedGeneration', 0)}"


def _pool(pool: Document, _world: World) -> list[Pair]:
    ranking = spec(pool).get("ranking", "lexicographic")
    pairs = [("Generation", _generation(pool)), ("Ranking", ranking if isinstance(ranking, str) else "custom")]
    tiers = {tier.get("name"): tier for tier in status(pool).get("tiers") or ()}
    for tier in spec(pool).get("tiers") or ():
        found = tiers.get(tier.get("name"), {})
        mode = f", {tier.get('launchMode', 'on-demand')}" if tier.get("scaleOut") == "elastic" else ""
        kind = f"{tier.get('kind')}, {tier.get('scaleOut')}{mode}, {tier.get('packingStrategy', 'binpack')}"
        free = f", {format_number(found['freeCapacity'])} vcpu free" if "freeCapacity" in found else ""
        most = f" of at most {found['maxNodes']}" if found.get("maxNodes") is not None else ""
        coming = f", {found['prospective']} on the way" if found.get("prospective") else ""
        nodes = f"{integer(found.get('nodes'))}{most}{coming}{free}"
        pairs += [(f"Tier {tier.get('name')}", kind), ("Nodes", nodes)]
        if found.get("pricePerHour") is not None:
            pairs += [("Price", format_price(found["pricePerHour"])), BLANK]
        backoffs = (
            (entry.get("instanceType") or "all types", entry.get("zone", ""), entry["until"], entry.get("reason", ""))
            for entry in found.get("backoff") or ()
        )
        for types, place, until, reason in group_backoffs(backoffs):
            where = f" in {place}" if place else ""
            pairs += [("Avoiding", f"{types}{where} until {time_of_day(until)}"), ("Because", reason or "-")]
    spend = status(pool).get("spend")
    if spend:
        text = format_spend(spend.get("perHour") or 0, spend.get("ceiling"), spend.get("unpriced") or 0)
        pairs += [("Spends", text), BLANK]
    return pairs


def _node(node: Document, world: World) -> list[Pair]:
    found, asked = status(node), spec(node)
    silence = world.since(found.get("lastHeartbeat"))
    pairs = [
        ("Pool", str(asked.get("pool", "-"))),
        ("Generation", _generation(node)),
        ("Address", str(found.get("address") or "-")),
        ("Zone", str(found.get("zone") or asked.get("zone") or "-")),
        ("Phase", str(found.get("phase", "-"))),
        ("Heartbeat", f"{format_duration(int(silence))} ago" if silence is not None else "-"),
        ("Agent", str(found.get("agentVersion") or "-")),
        ("Provides", ", ".join(map(str, found.get("capabilities") or ())) or "-"),
    ]
    if asked.get("provider", "agent") != "agent":
        kind = f"{asked.get('instanceType')} of {asked.get('provider')}, tier {asked.get('tier')}"
        pairs += [("Machine", str(found.get("providerId") or "-")), ("Type", kind)]
    for resource, amount in sorted((found.get("capacity") or {}).items()):
        if isinstance(amount, dict):
            reserved, cap, free = (format_number(amount.get(part, 0)) for part in ("reserved", "cap", "free"))
            unit = " MiB" if resource == "memory" else ""
            pairs.append((resource, f"{reserved} of {cap}{unit} claimed, {free} free"))
    return pairs + [(f"gpu {gpu.get('index', '-')}", _gpu(gpu)) for gpu in found.get("gpus") or ()]


def _spare_pool(spares: Document, world: World) -> list[Pair]:
    asked, found = spec(spares), status(spares)
    shape = asked.get("shape") or {}
    only = ", and for no other" if asked.get("exclusive") else ""
    pairs = [
        ("Generation", _generation(spares)),
        ("Target", str(asked.get("targetCount", "-"))),
        ("Machines", f"{shape.get('instanceType', '-')} in {shape.get('region', '-')}"),
        ("Taken", f"{integer(found.get('consumedLastHour'))} in the last hour"),
        ("Warm for", ", ".join(map(str, asked.get("warmFor") or ())) or "-"),
        ("Reserved for", (", ".join(map(str, asked.get("reservedFor") or ())) or "-") + only),
    ]
    for node in found.get("nodes") or ():
        since = world.since(node.get("lastActivity"))
        doing = "idle" if node.get("ready") else "on its way"
        warmth = f", {node.get('warmth', 0):.0%} warm" if node.get("ready") and asked.get("warmFor") else ""
        pairs.append((str(node.get("name")), doing + (f" for {format_duration(int(since))}" if since else "") + warmth))
    return pairs


def _node_service(service: Document, _world: World) -> list[Pair]:
    asked, found = spec(service), status(service)
    running, updated = integer(found.get("running")), integer(found.get("updated"))
    return [
        ("Generation", _generation(service)),
        ("Pools", pool_of("node-service", asked) or "all"),
        ("Tiers", ", ".join(map(str, asked.get("tiers") or ())) or "all"),
        ("Nodes", str(asked.get("nodes") or "all")),
        ("Running", f"{running} of {integer(found.get('desired'))}, {updated} with the present version"),
        ("At a time", str((asked.get("update") or {}).get("maxUnavailable", 1))),
    ]


def _gpu(gpu: Document) -> str:
    claimed = f"{format_number(gpu.get('reserved', 0))} of 1 claimed"
    words = [str(gpu.get("id", "-")), str(gpu.get("model") or ""), claimed]
    return ", ".join([*filter(None, words), *(() if gpu.get("healthy", True) else ("unhealthy",))])


def _bundle(bundle: Document, _world: World) -> list[Pair]:
    found, asked = status(bundle), spec(bundle)
    policy = asked.get("resiliencePolicy")
    pairs = [
        ("Generation", _generation(bundle)),
        ("State", str(found.get("state", "-"))),
        ("Pool", pool_of("bundle", asked)),
        ("Copies", "primary and backup" if policy is not None else "primary only"),
    ]
    rollout = found.get("rollout") or {}
    if rollout.get("phase", "idle") != "idle":
        updated = f"{rollout.get('updated', 0)} of {rollout.get('total', 0)} updated"
        paused = ", paused after the canary" if (rollout.get("suspended") or {}).get("reason") == "Canary" else ""
        pairs.append(("Roll-out", f"{rollout['phase']}, {updated}{paused}"))
    if isinstance(policy, dict):
        rules = [f"{flag} {policy[flag]}" for flag in ("sameNode", "sameAz", "sameCloud") if flag in policy]
        pool = [f"pool {policy['pool']}"] if policy.get("pool") else []
        pairs.append(("Backup", ", ".join([*pool, *rules]) or "anywhere"))
    members = peers.member_counts(bundle)
    if members:
        pairs.append(("Members", members))
    broken = found.get("broken")
    if isinstance(broken, dict):
        pairs.append(("Broken", f"since {broken.get('since')}, by {broken.get('job')}"))
    return pairs


def _job(job: Document, world: World) -> list[Pair]:
    asked = spec(job)
    needs = asked.get("requirements") or {}
    essential = "essential" if needs.get("essential", True) else "not essential"
    return [
        ("Bundle", f"{asked.get('bundle', '-')}, generation {_generation(job)}"),
        ("Role", str(asked.get("role", "-"))),
        *_placement(job),
        *_instance(job),
        *_pinning(job),
        *moves.of_job(job),
        *_container(job),
        ("Asks", requirements(job)),
        ("On failure", f"{needs.get('onRuntimeFailure', '-')}, {essential}"),
        *_schedule(job),
        *_history(job, world),
    ]


def _container(job: Document) -> list[Pair]:
    asked = spec(job)
    if not asked.get("image"):
        return []
    volumes = (asked.get("container") or {}).get("volumes") or {}
    place = f" on {status(job)['dataNode']}" if status(job).get("dataNode") else ""
    named = ", ".join(f"{source} at {path}" for path, source in volumes.items())
    digest = f", {str(status(job)['imageDigest'])[:SHORT_DIGEST]}" if status(job).get("imageDigest") else ""
    return [("Image", f"{asked['image']}{digest}"), *([("Volumes", f"{named}{place}")] if named else [])]


def _schedule(job: Document) -> list[Pair]:
    schedule, clock = spec(job).get("schedule"), status(job).get("schedule") or {}
    if not isinstance(schedule, dict):
        return []
    coming = str(clock.get("nextRunTime") or "-")
    succeeded = str(clock.get("lastSuccessTime") or "-")
    rule = f"{schedule.get('cron')} ({schedule.get('timeZone', 'UTC')}), overlap {schedule.get('overlap', 'skip')}"
    return [("Schedule", rule), BLANK, ("Next run", coming), ("Last success", succeeded)]


def file_rows(job: Document) -> list[tuple[str, ...]]:
    """The files of a job, each with its size and where it comes from; never a text."""
    files = spec(job).get("files") or {}
    if job.get("kind") != "job" or not files:
        return []
    return [("PATH", "SIZE", "FROM"), *(_file_row(path, file) for path, file in sorted(files.items()))]


def _file_row(path: str, file: Document) -> tuple[str, str, str]:
    source = f"template/{file['template']}" if file.get("template") else "its bundle"
    if file.get("secret"):
        return (path, "-", f"secret {file['secret']}, key {file.get('key')}")
    count = integer(file.get("bytes"))
    size = size_of(count) if count >= KIB else f"{count} bytes"
    return (path, size, source + (", filled in" if file.get("fill") else ""))


def run_rows(job: Document) -> list[tuple[str, ...]]:
    """The last runs of a job by the clock, the newest first: due, started, took, node, outcome."""
    clock = status(job).get("schedule") or {}
    runs = [*([clock["run"]] if clock.get("run") else []), *(clock.get("runs") or ())]
    return [("DUE", "STARTED", "TOOK", "NODE", "OUTCOME"), *map(_run_row, runs)] if runs else []


def _run_row(run: Document) -> tuple[str, ...]:
    goes = run.get("outcome", "open") == "open"
    took = "-" if goes or not run.get("startedAt") else format_duration(float(run.get("ranSeconds") or 0))
    outcome = "going" if run.get("startedAt") else "waits for its start"
    detail = "" if goes or run.get("outcome") == "succeeded" else f": {run.get('detail') or '-'}"
    skipped = f"; {run['skipped']} more left out" if run.get("skipped") else ""
    by_hand = " (by rmctl restart)" if run.get("requested") else ""
    started = time_of_day(run.get("startedAt")) or "-"
    words = f"{outcome if goes else run['outcome']}{detail}{skipped}"
    return (f"{run.get('time')}{by_hand}", started, took, str(run.get("node") or "-"), words)


def _placement(job: Document) -> list[Pair]:
    found = status(job)
    pairs = []
    if found.get("node"):
        place = " / ".join(str(part) for part in (spec(job).get("pool"), found.get("tier"), found.get("zone")) if part)
        address = f" ({found['address']})" if found.get("address") else ""
        pairs = [("Place", place), ("Node", f"{found['node']}{address}")]
    return [*pairs, ("Devices", ", ".join(map(str, found["devices"])))] if found.get("devices") else pairs


def _instance(job: Document) -> list[Pair]:
    found = status(job)
    if found.get("pid"):
        key = found.get("instanceKey", spec(job).get("role", "-"))
        instance = f"{key}, attempt {found.get('attempt', 1)}, pid {found['pid']}"
        return [("Instance", instance), ("Started", time_of_day(found.get("startedAt")))]
    if found.get("nextStartAt") and found.get("attempt"):
        last = found["attempt"]
        starts = f"{time_of_day(found['nextStartAt'])}, attempt {last + 1}"
        return [("Instance", f"none; the last was attempt {last}"), ("Starts", starts)]
    return []


def _pinning(job: Document) -> list[Pair]:
    state = status(job)
    if not (state.get("pid") and (spec(job).get("requirements") or {}).get("requiredCores")):
        return []
    if state.get("cpus"):
        return [("CPUs", f"pinned to {state['cpus']}"), BLANK]
    reason = state.get("unpinnedReason")
    return [("CPUs", f"not pinned: {reason}" if reason else "no pinning reported"), BLANK]


def _history(job: Document, world: World) -> list[Pair]:
    found = status(job)
    restarts = found.get("restarts") or {}
    pairs = []
    waiting = world.since(found.get("waitingSince"))
    if waiting is not None and not found.get("node"):
        pairs += [("Waiting", f"{format_duration(int(waiting))}, {integer(found.get('plans'))} plans"), BLANK]
    if found.get("attempt") or restarts.get("lastHour"):
        ceiling = restarts.get("ceiling")
        limit = f" of {ceiling}" if ceiling is not None else ""
        counts = [f"{integer(restarts.get(cause))} {cause}" for cause in ("failed", "lost", "reclaimed", "moved")]
        pairs += [
            ("Restarts", f"{integer(restarts.get('lastHour'))}{limit} in the last hour"),
            ("In all", ", ".join(counts)),
        ]
    last_exit = found.get("lastExit")
    if isinstance(last_exit, dict) and last_exit:
        pairs.append(("Last exit", _exit(last_exit)))
    return pairs


def _exit(last_exit: Document) -> str:
    signal, code = last_exit.get("signal"), last_exit.get("code")
    how = signal_name(signal) if signal is not None else f"code {code}" if code is not None else ""
    ran = f"ran {format_duration(float(last_exit.get('ranSeconds') or 0))}"
    parts = (time_of_day(last_exit.get("at")), how, str(last_exit.get("reason") or ""), ran)
    return ", ".join(part for part in (*parts, str(last_exit.get("node") or "")) if part)


def requirements(job: Document) -> str:
    """The requirements of a job, resources in the units of the manifest."""
    needs = spec(job).get("requirements") or {}
    parts = [f"{format_number(needs.get('requiredCapacity', 0))} vcpu"]
    if needs.get("requiredCores"):
        parts.append(f"{needs['requiredCores']} {'core' if needs['requiredCores'] == 1 else 'cores'}")
    if needs.get("requiredMemoryMiB"):
        parts.append(f"{needs['requiredMemoryMiB']} MiB memory")
    if needs.get("requiredGpuCapacity"):
        parts.append(f"{format_number(needs['requiredGpuCapacity'])} gpu")
    return ", ".join([*parts, *needs.get("requiredHostPorts", ()), *needs.get("requiredCapabilities", ())])


BY_KIND: Mapping[str, Callable[[Document, World], list[Pair]]] = {
    "pool": _pool,
    "node": _node,
    "bundle": _bundle,
    "job": _job,
    "migration": moves.of_migration,
    "drain": moves.of_drain,
    "interruption": moves.of_interruption,
    "spare-pool": _spare_pool,
    "node-service": _node_service,
}
