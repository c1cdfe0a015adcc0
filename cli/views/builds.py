"""What the commands that do not build say about a compose file's `build`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from rmctl.cli.manifests.manifest import Manifest
from rmctl.cli.output.terminal import safe
from rmctl.resources.records.images import SHORT_DIGEST


def kept_image_lines(bundle: Manifest) -> Iterator[str]:
    for build in bundle.skipped_builds:
        if build.kept_digest:
            kept = f"keeping {build.kept_digest[:SHORT_DIGEST]}, which --build deployed"
            yield safe(f"{bundle.name}/{build.job}: {kept}; pass --build to deploy new code")


def would_build_lines(bundle: Manifest) -> Iterator[str]:
    if builds := ", ".join(f'{build.job} from "{build.context}"' for build in bundle.skipped_builds):
        yield safe(f"{bundle.name}: `apply --build` would build {builds}")
    yield from kept_image_lines(bundle)


def build_arguments(manifests: Sequence[Manifest]) -> list[str]:
    """Return the flags without which the manifests cannot be applied."""
    builds = (build for manifest in manifests for build in manifest.skipped_builds)
    return ["--build", "--registry", "HOST"] if any(build.lacks_image for build in builds) else []
