"""Translates a service's replicas, dependencies, and restart and stop rules."""

from __future__ import annotations

from rmctl.cli.compose.findings import Cause
from rmctl.cli.compose.translation.draft import BundleDraft, JobDraft
from rmctl.cli.compose.translation.process import has_healthcheck
from rmctl.cli.compose.translation.setting import Setting, SettingRejected

COMPLETED = "service_completed_successfully"
HEALTHY = "service_healthy"
DEFAULT_STOP_GRACE_SECONDS = 10
UNLIMITED_RESTARTS_PER_HOUR = 1000
"""More than the restart backoff allows."""
NO_IMAGE_CHECK = (
    "waits only for the start, because rmctl does not run the image's own health check; add a healthcheck to {}"
)


def find_replicas(service: Setting) -> Setting | None:
    return next((setting for setting in (service["deploy"]["replicas"], service["scale"]) if setting.is_set), None)


def translate_replicas(_bundle: BundleDraft, job: JobDraft) -> None:
    replicas = find_replicas(job.service)
    if replicas is not None:
        job.set("count", replicas.number, replicas)


def translate_dependencies(bundle: BundleDraft, job: JobDraft) -> None:
    linked = {link.text.partition(":")[0] for link in job.service["links"].children}
    for dependency in job.service["depends_on"].children:
        target = bundle.jobs.get(dependency.key)
        if target is None:
            bundle.warn(dependency, "ignored: that service is skipped")
            continue
        condition, is_optional = dependency["condition"].text, dependency["required"].is_false
        if condition == COMPLETED:
            job.put("after", target.name, "ended" if is_optional else "completed", dependency)
        elif condition == HEALTHY and not is_optional:
            job.put("after", target.name, "ready", dependency)
        else:
            job.put("after", target.name, "settled", dependency)
        if condition == HEALTHY and not has_healthcheck(target.service):
            name = f'"{dependency.key}"'
            bundle.warn(dependency, NO_IMAGE_CHECK.format(name), Cause(NO_IMAGE_CHECK, name))
        shares_network = job.service["network_mode"].text == f"service:{dependency.key}"
        if dependency["restart"].flag and dependency.key not in linked and not shares_network:  # both imply restart
            bundle.warn(dependency["restart"], "ignored: updating a dependency does not restart this service")


def translate_restart(bundle: BundleDraft, job: JobDraft) -> None:
    rules = job.service["deploy"]["restart_policy"]
    policy = rules["condition"] if rules["condition"].text else job.service["restart"]
    max_attempts = rules["max_attempts"]
    attempts = max_attempts.number if max_attempts.is_set else 0
    is_awaited = any(
        other.service["depends_on"][job.service.key]["condition"].text == COMPLETED for other in bundle.jobs.values()
    )
    job.entry.setdefault("requirements", {})["essential"] = False
    words = policy.text.split(":")
    if rules.children and not policy.text:
        words = ["any"]
    if attempts and words[0] in ("always", "unless-stopped", "any") and not is_awaited:
        consequence = "the service restarts without this limit, also after exit 0"
        bundle.warn(max_attempts, f"ignored: {consequence}; to apply the limit, set `condition: on-failure`")
    elif attempts and words[0] != "on-failure":
        bundle.warn(max_attempts, "ignored: only the condition on-failure has a limit")
    match words:
        case ["always" | "unless-stopped" | "any"] if is_awaited:
            bundle.warn(policy, "restarts only after a failure, because another service waits for its completion")
            job.set("requirements.maxRestartsPerHour", UNLIMITED_RESTARTS_PER_HOUR, policy)
        case ["always" | "unless-stopped" | "any"]:
            job.set("restartOn", "always", policy)
            job.set("requirements.maxRestartsPerHour", UNLIMITED_RESTARTS_PER_HOUR, policy)
        case ["no" | "none" | "false"]:
            job.set("requirements.onRuntimeFailure", "drop", policy)
        case [""] if is_awaited:
            job.set("requirements.onRuntimeFailure", "drop", policy)
        case ["on-failure"] | ["on-failure", "0"] if not attempts:
            job.set("requirements.maxRestartsPerHour", UNLIMITED_RESTARTS_PER_HOUR, policy)
        case [""]:
            pass
        case ["on-failure"]:
            _limit_restarts(bundle, job, attempts, max_attempts)
        case ["on-failure", retries] if retries.isdecimal():
            _limit_restarts(bundle, job, max(float(retries), attempts), policy)
        case _:
            raise SettingRejected(policy, f"expected always, unless-stopped, on-failure or no, got {policy.quoted}")


def _limit_restarts(bundle: BundleDraft, job: JobDraft, retries: float, origin: Setting) -> None:
    job.set("requirements.maxRestartsPerHour", int(min(retries, UNLIMITED_RESTARTS_PER_HOUR)), origin)
    bundle.warn(origin, "the retries are counted per hour, so the service may get more of them")


def translate_stop_grace(_bundle: BundleDraft, job: JobDraft) -> None:
    grace = job.service["stop_grace_period"]
    job.entry["stopGraceSeconds"] = grace.number if grace.is_set else DEFAULT_STOP_GRACE_SECONDS
    job.origins["stopGraceSeconds"] = grace
