"""Translates a service's replicas, dependencies, and restart and stop rules."""

from __future__ import annotations

from rmctl.cli.compose.translation.draft import BundleDraft, JobDraft
from rmctl.cli.compose.translation.keys import BACKOFF
from rmctl.cli.compose.translation.process import has_healthcheck
from rmctl.cli.compose.translation.setting import Setting, SettingRejected

COMPLETED = "service_completed_successfully"
HEALTHY = "service_healthy"
DEFAULT_STOP_GRACE_SECONDS = 10
UNLIMITED_RESTARTS_PER_HOUR = 1000
"""More than the restart backoff allows."""
FINAL_LIMIT = "avoidSpare"
"""The default policy. Stating it keeps a service from being tried again after the pool's restart limit."""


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
        else:
            job.put("after", target.name, "ready", dependency)
            if is_optional:
                bundle.warn(dependency["required"], "ignored: the service does not start if this dependency fails")
        if condition == HEALTHY and not has_healthcheck(target.service):
            reason = "rmctl does not run the image's own health check"
            bundle.warn(
                dependency, f'waits only for the start, because {reason}; add a healthcheck to "{dependency.key}"'
            )
        shares_network = job.service["network_mode"].text == f"service:{dependency.key}"
        if dependency["restart"].flag and dependency.key not in linked and not shares_network:  # both imply restart
            bundle.warn(dependency["restart"], "ignored: updating a dependency does not restart this service")


def translate_restart(bundle: BundleDraft, job: JobDraft) -> None:
    condition = job.service["deploy"]["restart_policy"]["condition"]
    policy = condition if condition.text else job.service["restart"]
    max_attempts = job.service["deploy"]["restart_policy"]["max_attempts"]
    attempts = max_attempts.number if max_attempts.is_set else 0
    is_awaited = any(
        other.service["depends_on"][job.service.key]["condition"].text == COMPLETED for other in bundle.jobs.values()
    )
    job.entry.setdefault("requirements", {})["essential"] = False
    match policy.text.split(":"):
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
            job.set("requirements.onRuntimeFailure", FINAL_LIMIT, policy)
        case ["on-failure", retries] if retries.isdigit():
            job.set("requirements.onRuntimeFailure", FINAL_LIMIT, policy)
            bundle.warn(policy, f"the number of retries is ignored: {BACKOFF.reason}")
        case _:
            raise SettingRejected(policy, f"expected always, unless-stopped, on-failure or no, got {policy.quoted}")


def translate_stop_grace(_bundle: BundleDraft, job: JobDraft) -> None:
    grace = job.service["stop_grace_period"]
    job.entry["stopGraceSeconds"] = grace.number if grace.is_set else DEFAULT_STOP_GRACE_SECONDS
    job.origins["stopGraceSeconds"] = grace
