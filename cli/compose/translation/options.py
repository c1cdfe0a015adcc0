"""Translates a service's image, container options and resources."""

from __future__ import annotations

import math
import re

from rmctl.cli.compose.image_build import BuildMode
from rmctl.cli.compose.nodes import Mapping
from rmctl.cli.compose.translation.draft import BundleDraft, JobDraft
from rmctl.cli.compose.translation.setting import Setting, SettingRejected
from rmctl.resources.quantities import MIB

MIN_VCPUS = 0.001
NO_NEW_PRIVILEGES = re.compile(r"no-new-privileges(?:[:=](true|false))?")
UNCONFINED = re.compile(r"(seccomp|apparmor)[:=]unconfined|label[:=]disable")
"""Options that only lift a restriction, so that ignoring them exposes nothing."""
LIMITS = (("cpuLimit", "cpus", "cpus"), ("pidsLimit", "pids", "pids_limit"))
"""Each container field, with its key under `deploy.resources.limits` and in a service."""
TEXT_OPTIONS = {"user": "user", "hostname": "hostname", "stop_signal": "stopSignal"}
FLAG_OPTIONS = {"init": "init", "read_only": "readOnly"}
LIST_OPTIONS = {"cap_add": "capAdd", "dns": "dns", "group_add": "groupAdd"}


def translate_image(bundle: BundleDraft, job: JobDraft) -> None:
    image, build, policy = (job.service[key] for key in ("image", "build", "pull_policy"))
    if build.is_set and (bundle.build_mode is BuildMode.BUILD or not image.text):
        return
    if not image.text:
        raise SettingRejected(job.service, "has no image")
    job.set("image", image.text, image)
    if policy.text == "always":
        job.set("container.pull", "always", policy)
    elif policy.text not in ("", "missing", "if_not_present"):
        bundle.warn_ignored(policy, policy.quoted, "the node pulls the image if it does not have it")


def translate_working_directory(_bundle: BundleDraft, job: JobDraft) -> None:
    directory = job.service["working_dir"]
    if directory.text and not directory.text.startswith("/"):
        raise SettingRejected(directory, f"expected an absolute path, got {directory.quoted}")
    job.set("workingDir", directory.text, directory)


def translate_options(bundle: BundleDraft, job: JobDraft) -> None:
    for setting in job.service.children:
        with bundle.reporting():
            _translate_option(job, setting)


def _translate_option(job: JobDraft, setting: Setting) -> None:
    match setting.key:
        case key if key in TEXT_OPTIONS:
            job.set(f"container.{TEXT_OPTIONS[key]}", setting.text, setting)
        case key if key in FLAG_OPTIONS:
            job.set(f"container.{FLAG_OPTIONS[key]}", setting.flag, setting)
        case key if key in LIST_OPTIONS:
            for item in setting.children:
                job.add(f"container.{LIST_OPTIONS[key]}", item.text, item)
        case "cap_drop":  # the engine adds capabilities after it has dropped others
            added = {_capability(item) for item in job.service["cap_add"].children}
            for item in setting.children:
                if _capability(item) not in added:
                    job.add("container.capDrop", item.text, item)
        case "shm_size":
            job.set("container.shmMiB", math.ceil(setting.number / MIB), setting)
        case "sysctls":
            job.set("container.sysctls", {item.key: item.text for item in setting.children}, setting)
        case "ulimits":
            job.set("container.ulimits", {item.key: _ulimit(item) for item in setting.children}, setting)


def _capability(item: Setting) -> str:
    return item.text.upper().removeprefix("CAP_")


def _ulimit(limit: Setting) -> float | dict[str, float]:
    if isinstance(limit.node, Mapping):
        return {"soft": limit["soft"].number, "hard": limit["hard"].number}
    return limit.number


def translate_security_options(bundle: BundleDraft, job: JobDraft) -> None:
    for option in job.service["security_opt"].children:
        with bundle.reporting():
            match = NO_NEW_PRIVILEGES.fullmatch(option.text)
            if match is not None:
                job.set("container.noNewPrivileges", match[1] != "false", option)
            elif UNCONFINED.fullmatch(option.text):
                bundle.warn_ignored(option, option.quoted, "the engine's default profile applies")
            else:
                raise SettingRejected(
                    option, f"{option.quoted} is not supported; remove it to use the engine's default"
                )


def translate_resources(_bundle: BundleDraft, job: JobDraft) -> None:
    resources = job.service["deploy"]["resources"]
    cpus, limit = resources["reservations"]["cpus"], resources["limits"]["memory"]
    memory = limit if limit.number else job.service["mem_limit"]
    vcpus = MIN_VCPUS if 0 < cpus.number < MIN_VCPUS else round(cpus.number, 3)
    job.set("requirements.requiredCapacity", vcpus or MIN_VCPUS, cpus)
    job.set("requirements.requiredMemoryMiB", max(math.ceil(memory.number / MIB), 0), memory)  # -1 means no limit


def translate_limits(_bundle: BundleDraft, job: JobDraft) -> None:
    limits = job.service["deploy"]["resources"]["limits"]
    for field, nested, key in LIMITS:
        limit = limits[nested] if limits[nested].number else job.service[key]
        job.set(f"container.{field}", round(limit.number, 3), limit)
