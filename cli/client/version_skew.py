"""Explains the errors of a server that is supported, but older than the client."""

from __future__ import annotations

from rmctl.cli.errors import ApiStatusError
from rmctl.resources.version import VERSION, is_older

UNKNOWN_FIELD = "FieldValueUnknown"
UNSUPPORTED_PREFIXES = ("unknown field ", "path not found", "there is nothing at this path")
"""Released servers give no typed reason for an unknown route, or for an unknown field outside a spec."""


def with_skew_hint(error: ApiStatusError, server_version: str | None) -> ApiStatusError:
    """Name both versions if an older server has rejected a field or a route that it does not know."""
    has_unknown_field = any(cause.reason == UNKNOWN_FIELD for cause in error.causes)
    is_unsupported = has_unknown_field or error.code == 405 or error.message.startswith(UNSUPPORTED_PREFIXES)
    if is_unsupported and server_version is not None and is_older(server_version, VERSION):
        skew = f"the server has version {server_version} and this client has {VERSION}"
        error.hint = "; ".join(filter(None, (error.hint, f"{skew}; if this is a newer feature, upgrade the server")))
    return error
