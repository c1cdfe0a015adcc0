"""`apply --build`: builds a compose project's images with the local Docker or Podman, and pushes them."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory

from rmctl.cli.client.compose_bundles import DEFAULT_POOL
from rmctl.cli.client.fetching import fetch_all
from rmctl.cli.client.kinds import NODE
from rmctl.cli.client.session import Session
from rmctl.cli.compose.image_build import ImageBuild
from rmctl.cli.errors import CliError, UsageError
from rmctl.cli.manifests.manifest import Manifest
from rmctl.cli.output.terminal import print_info, safe, warn
from rmctl.cli.views.wire import metadata, spec
from rmctl.resources.records.images import ARCHITECTURE_DRIVER, SHORT_DIGEST, registry_of

PUSHED_DIGEST = re.compile(r" digest: (sha256:[0-9a-f]{64}) size: ")
REPRODUCIBLE = {"BUILDX_NO_DEFAULT_ATTESTATIONS": "1"}
"""An attestation has a timestamp, so every build would change the digest, and restart the service."""


def build_and_push(session: Session, bundle: Manifest) -> None:
    """Add the pushed digests to the bundle's images. Nothing is pushed unless every build has succeeded."""
    if not bundle.builds:
        warn("--build has no effect, because no service has `build`")
        return
    engine = shutil.which("docker") or shutil.which("podman")
    if engine is None:
        raise CliError("--build needs Docker or Podman on this computer, but neither is in PATH")
    default_platform = "" if all(build.platform for build in bundle.builds) else _read_platform(session, bundle)
    for build in bundle.builds:
        platform = build.platform or default_platform
        print_info(safe(f"Building {bundle.name}/{build.job} for {platform}…"))
        _build(engine, build, platform)
    for build in bundle.builds:
        print_info(safe(f"Pushing {build.image}…"))
        digest = _push(engine, build.image)
        print_info(safe(f"{bundle.name}/{build.job}: {build.image} is {digest[:SHORT_DIGEST]}"))
        for entry in spec(bundle.document)["jobs"]:
            if entry.get("image") == build.image:
                entry["image"] = f"{build.image}@{digest}"


def _read_platform(session: Session, bundle: Manifest) -> str:
    pool = spec(bundle.document).get("pool", DEFAULT_POOL)
    hint = "give each service with `build` its platform, as in `platform: linux/amd64`"
    try:
        nodes = [node for node in fetch_all(session, NODE).items if spec(node).get("pool", DEFAULT_POOL) == pool]
    except CliError as error:
        raise UsageError(f"cannot read the nodes' platform: {error}", hint=hint) from None
    reported = (metadata(node).get("labels", {}).get(f"rmctl/driver.{ARCHITECTURE_DRIVER}") for node in nodes)
    architectures = sorted(set(filter(None, reported)))
    if not architectures:
        raise UsageError(
            f'no node in pool "{pool}" has reported its platform, which takes an agent from 0.6', hint=hint
        )
    if len(architectures) > 1:
        raise UsageError(f'pool "{pool}" has nodes of several platforms: {", ".join(architectures)}', hint=hint)
    return f"linux/{architectures[0]}"


def _build(engine: str, build: ImageBuild, platform: str) -> None:
    options = [f"--platform={platform}", f"--tag={build.image}", f"--file={build.dockerfile}"]
    options += (f"--build-arg={name}={value}" for name, value in build.arguments.items())
    if build.target:
        options.append(f"--target={build.target}")
    _run([engine, "build", *options, build.context], f"cannot build {build.job}")


def _push(engine: str, image: str) -> str:
    """Return the digest that the registry has, which can differ from the local image's."""
    failure = f"cannot push {image}"
    hint = f"if the registry needs a password, run `{Path(engine).name} login {registry_of(image)}`"
    usage = subprocess.run([engine, "push", "--help"], capture_output=True, check=False).stdout
    if b"--digestfile" in usage:  # Podman, which may be installed as `docker`
        with TemporaryDirectory() as directory:
            file = Path(directory, "digest")
            _run([engine, "push", f"--digestfile={file}", image], failure, hint)
            return file.read_text(encoding="ascii").strip()
    if pushed := PUSHED_DIGEST.search(_run([engine, "push", image], failure, hint)):
        return pushed[1]
    raise CliError(f"{engine} has not printed the digest of {image}, so nothing was applied")


def _run(command: list[str], failure: str, hint: str = "") -> str:
    """Return the command's standard output, and show it on stderr, because scripts read that of `apply`."""
    lines = []
    with subprocess.Popen(
        command, env=REPRODUCIBLE | os.environ, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, errors="replace"
    ) as process:
        for line in process.stdout or ():
            print_info(safe(line.rstrip()))
            lines.append(line)
    if process.returncode:
        outcome = f"{Path(command[0]).name} exited with {process.returncode}, so nothing was applied"
        raise CliError(f"{failure}: {outcome}", hint=hint)
    return "".join(lines)
