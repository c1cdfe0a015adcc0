"""Gives the services that have `build` an image when nothing is built.

A tag may name an older build on a node, or another project's in the registry, so the deployed digest stays.
"""

from __future__ import annotations

import re
from dataclasses import replace

from rmctl.cli.compose.findings import Cause
from rmctl.cli.compose.image_build import BuildMode, SkippedBuild
from rmctl.cli.compose.translation import builds, names
from rmctl.cli.compose.translation.draft import BundleDraft, JobDraft
from rmctl.cli.compose.translation.setting import SettingRejected
from rmctl.resources.records.images import digest_of, names_registry

NOT_BUILT = "ignored without `apply --build`, so the node must be able to pull {}"
NEEDS_BUILD = "needs `rmctl apply --build`; or push the image to a registry, and name it with image"
PLACEHOLDER_REGISTRY = "REGISTRY"


def keep_built_images(bundle: BundleDraft) -> None:
    jobs = [job for job in bundle.jobs.values() if job.service["build"].is_set]
    if bundle.build_mode is BuildMode.BUILD or not jobs:
        return
    bundle.built_from = dict(bundle.deployed.built_from)  # it outlives a change of `image`, which may be undone
    for job in jobs:
        with bundle.reporting():
            bundle.skipped_builds.append(_choose_image(bundle, job))


def _choose_image(bundle: BundleDraft, job: JobDraft) -> SkippedBuild:
    image, build = job.service["image"], job.service["build"]
    skipped = SkippedBuild(job.name, build["context"].text)
    wants_tag = bundle.build_mode is BuildMode.PULL or job.service["pull_policy"].text == "always"
    if not (image.text and wants_tag) and (kept := _find_built_image(bundle, job)):
        builds.set_built_image(bundle, job, kept)
        if bundle.built_from:  # otherwise, an unchanged file from 0.6.0 would count as a change
            bundle.built_from[job.name] = bundle.deployed.record(job.name, image.text)
        return replace(skipped, kept_digest=digest_of(kept))
    if image.text:
        bundle.warn(build, NOT_BUILT.format(image.quoted), Cause(NOT_BUILT, image.quoted))
        return skipped
    if bundle.build_mode is not BuildMode.PREVIEW:
        raise SettingRejected(build, NEEDS_BUILD)
    builds.check_keys(build)
    builds.set_built_image(bundle, job, builds.default_repository(bundle, job.name, PLACEHOLDER_REGISTRY))
    return replace(skipped, lacks_image=True)


def _find_built_image(bundle: BundleDraft, job: JobDraft) -> str | None:
    """Return what `--build` has deployed for the service's `image`, to this job or else to another."""
    written = job.service["image"].text
    deployed = bundle.deployed
    named_by_flag = re.compile(rf".+/{names.label(bundle.project.name)}[/-][^/]+")
    for name in (job.name, *deployed.images) if written else (job.name,):
        repository, _, digest = deployed.images.get(name, "").partition("@")
        if names_registry(written):
            is_built = repository == written
        elif name in deployed.built_from:
            is_built = written in deployed.built_from[name] and bool(named_by_flag.fullmatch(repository))
        else:  # 0.6.0 kept no record
            is_built = name == job.name and bool(named_by_flag.fullmatch(repository))
        if is_built and digest:
            return deployed.images[name]
    return None
