"""Lets a page URL use a resource's display name, as in `/ui/job/hello/primary/web`, instead of its stored name."""

from __future__ import annotations

import re
from urllib.parse import unquote

from rmctl.api.http.pages.actions import ACTIONS
from rmctl.api.http.pages.render import HOME
from rmctl.api.http.pages.volume_actions import VOLUME_ACTIONS
from rmctl.resources.names import ROLES, job_key, to_wire_name, volume_name
from rmctl.resources.registry import BUILT_IN, find_kind

RESOURCE_PATH = re.compile(rf"{HOME}/(?!(?:runs|server|static)/)([^/]+)/(.*[^/])")
ACTIONS_ON_VOLUMES = (*VOLUME_ACTIONS, "pause", "resume", "reconcile")


def canonical_page_path(path: str) -> str:
    """Replace the display name in a percent-encoded page path with the stored name. Other paths are unchanged.

    This runs before routing, because display names can contain slashes. That is also before authentication, so it must
    not read the store or search for definitions.
    """
    match = RESOURCE_PATH.fullmatch(path)
    if match is None:
        return path
    kind_word, rest = match.groups()
    kind = find_kind(kind_word)
    if kind is None or kind.name not in BUILT_IN:
        return f"{HOME}/{kind_word}/{_canonical_custom_path(rest)}"
    if kind.name == "volume":
        return f"{HOME}/{kind_word}/{_canonical_volume_path(rest)}"
    return f"{HOME}/{kind_word}/{_canonical_job_path(rest)}" if kind.name == "job" else path


def _canonical_custom_path(path: str) -> str:
    """Convert `KEY` or `KEY/ACTION`. If the key itself ends in `/ACTION`, that slash must be written as %2F."""
    key, _, action = path.rpartition("/")
    return f"{to_wire_name(unquote(key))}/{action}" if key and action in ACTIONS else to_wire_name(unquote(path))


def _canonical_volume_path(path: str) -> str:
    """Convert `NAME` or `NAME/ACTION`. Only in `BUNDLE/ROLE/NAME` may a name that is also an action follow a slash."""
    name, _, action = path.rpartition("/")
    has_action = action in ACTIONS_ON_VOLUMES and name.partition("/")[2] not in ROLES
    if has_action and (stored := volume_name(unquote(name))):
        return f"{stored}/{action}"
    return volume_name(unquote(path)) or path


def _canonical_job_path(path: str) -> str:
    """Convert a leading `BUNDLE/ROLE/JOB`, which is a single segment if its slashes are encoded."""
    segments = path.split("/")
    for length in (1, 3):
        if key := job_key(unquote("/".join(segments[:length]))):
            return "/".join([key.wire, *segments[length:]])
    return path
