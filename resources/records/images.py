"""References of container images, such as `nginx:1.27`."""

from __future__ import annotations

import re

SHORT_DIGEST = len("sha256:") + 12
"""The length to which digests are abbreviated for display."""
HUB = ("index.docker.io", "docker.io")
"""The registry of references that name none."""
HOST = r"[A-Za-z0-9](?:[A-Za-z0-9.-]*[A-Za-z0-9])?(?::[0-9]+)?"
NAME = r"[a-z0-9]+(?:(?:\.|_|__|-+)[a-z0-9]+)*"
DIGEST = re.compile(r"[A-Za-z0-9+._-]{1,32}:[0-9a-fA-F]{32,128}", re.ASCII)
REFERENCE = re.compile(
    rf"(?:{HOST}/)?{NAME}(?:/{NAME})*(?::[A-Za-z0-9_][A-Za-z0-9_.-]{{0,127}})?(?:@{DIGEST.pattern})?", re.ASCII
)
JOB_FOLDER = "/rmctl"
"""The folder of a job inside of its container."""
SOCKET_FOLDER = "/run/rmctl"
"""The folder with the socket for its agent inside of its container."""


def short_reference(reference: str) -> str:
    """The shortest reference of the same image: `docker.io/library/nginx` becomes `nginx:latest`.

    Engines and people write it in different ways, and this one form makes them comparable. A tag beside a digest is
    dropped, since the digest alone decides.
    """
    name, _, digest = reference.strip().partition("@")
    folders, slash, last = name.rpartition("/")
    last, _, tag = last.partition(":")
    registry, _, path = (folders + slash + last).partition("/")
    if path and registry in HUB:
        folders, slash, last = path.rpartition("/")
    if folders == "library":
        folders = slash = ""
    return f"{folders}{slash}{last}@{digest}" if digest else f"{folders}{slash}{last}:{tag or 'latest'}"


def name_of(reference: str) -> str:
    """`nginx` for `nginx:1.27`."""
    short = short_reference(reference).partition("@")[0]
    folders, slash, last = short.rpartition("/")
    return f"{folders}{slash}{last.partition(':')[0]}"


def digest_of(reference: str) -> str:
    """`sha256:…` for `nginx@sha256:…`, and an empty text for a reference without a digest."""
    return reference.partition("@")[2]


def is_reference(text: str) -> bool:
    """Whether it has the form `[REGISTRY/]NAME[:TAG][@DIGEST]`."""
    return REFERENCE.fullmatch(text) is not None


def registry_of(reference: str) -> str:
    """The host of the registry, with its port; `docker.io` if the reference names none."""
    first, slash, _ = short_reference(reference).partition("/")
    return first if slash and (first == "localhost" or "." in first or ":" in first) else HUB[-1]


def split_mode(source: str) -> tuple[str, str]:
    """`/var/log` and `:ro` of a folder that is mounted read-only. The mode of any other is empty."""
    folder = source.removesuffix(":ro")
    return folder, source[len(folder) :]
