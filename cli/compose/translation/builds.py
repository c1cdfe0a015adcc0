"""Translates the services' `build` keys for `apply --build`, and names their images."""

from __future__ import annotations

from dataclasses import replace

from rmctl.cli.compose.image_build import ImageBuild
from rmctl.cli.compose.long_syntax import REMOTE_CONTEXT
from rmctl.cli.compose.translation import names
from rmctl.cli.compose.translation.draft import BundleDraft, JobDraft
from rmctl.cli.compose.translation.setting import SettingRejected
from rmctl.resources.records.images import digest_of, is_reference, names_registry

KEYS = ("context", "dockerfile", "args", "target")


def translate_builds(bundle: BundleDraft) -> None:
    for job in bundle.jobs.values():
        if bundle.is_building and job.service["build"].is_set:
            with bundle.reporting():
                _add_build(bundle, job, _read_build(bundle, job))


def _read_build(bundle: BundleDraft, job: JobDraft) -> ImageBuild:
    build = job.service["build"]
    for setting in build.children:
        if setting.key not in KEYS and not setting.key.startswith("x-"):
            raise SettingRejected(
                setting, f"--build supports only {', '.join(KEYS)}; build and push the image yourself"
            )
    context = build["context"].text
    dockerfile = build["dockerfile"].text
    if not REMOTE_CONTEXT.match(context):
        if context.partition("/")[0] == "~":
            context = bundle.project.home + context[1:]
        directory = bundle.project.directory / context
        context = str(directory)
        dockerfile = str(directory / dockerfile)
    return ImageBuild(
        job=job.name,
        image=_image_name(bundle, job),
        context=context,
        dockerfile=dockerfile,
        target=build["target"].text,
        platform=job.service["platform"].text,
        arguments={each.key: str(each.scalar.value) for each in build["args"].children if each.is_set},
    )


def _image_name(bundle: BundleDraft, job: JobDraft) -> str:
    """An engine would push a name without a host to Docker Hub, where the image may be public."""
    image = job.service["image"]
    if names_registry(image.text):
        if digest_of(image.text) or not is_reference(image.text):
            raise SettingRejected(image, f"--build needs HOST/NAME or HOST/NAME:TAG, got {image.quoted}")
        return image.text
    if not bundle.registry:
        problem = "has no registry to push to; pass --registry HOST, or begin `image` with a registry's host"
        raise SettingRejected(job.service["build"], problem)
    return f"{bundle.registry}/{names.label(bundle.project.name)}/{job.name}"


def _add_build(bundle: BundleDraft, job: JobDraft, build: ImageBuild) -> None:
    """As in compose, a service without `build` can run the image of another by naming it."""
    earlier = bundle.builds.setdefault(build.image, build)
    if replace(earlier, job=build.job) != build:
        raise SettingRejected(job.service["image"], f'is also built by "{earlier.job}", but differently; rename one')
    job.entry["image"] = build.image
    for other in bundle.jobs.values():
        if not other.service["build"].is_set and other.service["image"].text == job.service["image"].text:
            other.entry["image"] = build.image
    bundle.findings[:] = [each for each in bundle.findings if each.path != job.service["platform"].path]
