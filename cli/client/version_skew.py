"""Talks to a server that is older than the client: omits optional fields, and explains what it cannot do."""

from __future__ import annotations

from typing import Any

from rmctl.cli.errors import ApiStatusError
from rmctl.resources.version import VERSION, is_older

UNKNOWN_FIELD = "FieldValueUnknown"
UNSUPPORTED_PREFIXES = ("unknown field ", "path not found", "there is nothing at this path")
"""Released servers give no typed reason for an unknown route, or for an unknown field outside a spec."""
OPTIONAL_RUN_FIELDS = ("runToCompletion", "submitDir")
"""The job fields that `rmctl run` sets unasked, and that the command can run without."""


def with_skew_hint(error: ApiStatusError, server_version: str | None) -> ApiStatusError:
    """Name both versions if an older server has rejected a field or a route that it does not know."""
    has_unknown_field = any(cause.reason == UNKNOWN_FIELD for cause in error.causes)
    is_unsupported = has_unknown_field or error.code == 405 or error.message.startswith(UNSUPPORTED_PREFIXES)
    if is_unsupported and server_version is not None and is_older(server_version, VERSION):
        skew = f"the server has version {server_version} and this client has {VERSION}"
        error.hint = "; ".join(filter(None, (error.hint, f"{skew}; if this is a newer feature, upgrade the server")))
    return error


def omit_optional_fields(entry: dict[str, Any], error: ApiStatusError) -> bool:
    """Remove the optional fields that the server does not know from a command's job. Returns False if there is none."""
    unknown = {cause.field for cause in error.causes if cause.reason == UNKNOWN_FIELD}
    omitted = [field for field in OPTIONAL_RUN_FIELDS if field in entry and f"spec.jobs[0].{field}" in unknown]
    for field in omitted:
        del entry[field]
    return bool(omitted)
