"""Merges a service's `x-rmctl` into its job entry."""

from __future__ import annotations

from rmctl.cli.compose.nodes import Mapping, Scalar, plain
from rmctl.cli.compose.translation.draft import BundleDraft, JobDraft
from rmctl.cli.compose.translation.setting import Setting, SettingRejected
from rmctl.resources.canonical_json import Document

KEY = "x-rmctl"


def apply_overrides(bundle: BundleDraft) -> None:
    """Runs after every other step, so that none of them sees a value that has not been validated."""
    for job in bundle.jobs.values():
        overrides = job.service[KEY]
        if not overrides.is_set:
            continue
        with bundle.reporting():
            if not isinstance(overrides.node, Mapping):
                raise SettingRejected(
                    overrides, "expected a mapping of job fields, such as {requirements: {priority: 10}}"
                )
            if "jobName" in (field.key for field in overrides.children):
                raise SettingRejected(overrides["jobName"], "cannot be set; rename the service instead")
            _reject_passwords(overrides)
            _merge(job, job.entry, overrides, "")


def _reject_passwords(setting: Setting) -> None:
    if isinstance(setting.node, Scalar):
        setting.reject_password()
        return
    for child in setting.children:
        _reject_passwords(child)


def _merge(job: JobDraft, fields: Document, overrides: Setting, prefix: str) -> None:
    """Mappings are merged by key, and any other value replaces it. A file is one value."""
    for setting in overrides.children:
        path = prefix + setting.key
        is_nested = isinstance(setting.node, Mapping) and prefix != "files."
        if is_nested and isinstance(fields.get(setting.key), dict):
            _merge(job, fields[setting.key], setting, f"{path}.")
            continue
        if isinstance(fields.get(setting.key), dict | list):
            job.origins = {
                old: origin for old, origin in job.origins.items() if not old.startswith((f"{path}.", f"{path}["))
            }
        job.origins[path] = setting
        if is_nested:
            fields[setting.key] = {}
            _merge(job, fields[setting.key], setting, f"{path}.")
        else:
            fields[setting.key] = plain(setting.node)
