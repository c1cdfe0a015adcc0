"""Rejects the restrictions that a bundle cannot keep, where that depends on more than a single key."""

from __future__ import annotations

import stat
from itertools import combinations

from rmctl.cli.compose.translation.draft import BundleDraft, JobDraft
from rmctl.cli.compose.translation.setting import SettingRejected

ACCEPT_MERGE = "to accept that, add the top-level line `x-rmctl: {mergeNetworks: true}`, which docker compose ignores"


def check_separate_networks(bundle: BundleDraft) -> None:
    """Merging changes nothing if every two services have a network in common."""
    if bundle.document["x-rmctl"]["mergeNetworks"].flag:
        return
    attached = [job for job in bundle.jobs.values() if _networks_of(job)]
    for first, second in combinations(attached, 2):
        if _networks_of(first).isdisjoint(_networks_of(second)):
            problem = f'has none in common with "{first.service.key}", but rmctl puts all services on one network'
            raise SettingRejected(second.service["networks"], f"{problem}; {ACCEPT_MERGE}")


def check_internal_networks(bundle: BundleDraft) -> None:
    """A service that also has an ordinary network loses nothing."""
    networks = bundle.document["networks"]
    for job in bundle.jobs.values():
        names = sorted(_networks_of(job))
        if names and all(networks[name]["internal"].flag for name in names):
            problem = f'rmctl cannot keep "{job.service.key}" from reaching other hosts'
            raise SettingRejected(networks[names[0]]["internal"], f"{problem}; to accept that, remove this line")


def check_file_modes(bundle: BundleDraft, job: JobDraft) -> None:
    """Compose itself ignores the mode of a secret or config that comes from a `file`."""
    for section in ("secrets", "configs"):
        for reference in job.service[section].children:
            mode, source = reference["mode"], bundle.document[section][reference["source"].text]
            if mode.is_set and not int(mode.number) & stat.S_IROTH and not source["file"].is_set:
                problem = "every user in the container can read the file"
                raise SettingRejected(mode, f"not supported: {problem}; to accept that, remove this line")


def check_logging(_bundle: BundleDraft, job: JobDraft) -> None:
    if (driver := job.service["logging"]["driver"]).text == "none":
        problem = "rmctl keeps the output, and the project's viewers can read it"
        raise SettingRejected(driver, f'"none" is not supported: {problem}; to accept that, remove `logging`')


def _networks_of(job: JobDraft) -> set[str]:
    return {network.key for network in job.service["networks"].children}
