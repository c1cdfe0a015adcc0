"""The public facts about a certificate that the server holds for the edge."""

from __future__ import annotations

from rmctl.resources.model import Frozen, Instant


class StoredCertificate(Frozen):
    """A certificate that the server holds, together with its private key."""

    id: str
    """The name under which it is stored. A renewal keeps the name."""
    digest: str
    """A digest of the certificate."""
    issuer: str
    """The issuer's common name."""
    not_before: Instant
    """When it became valid."""
    not_after: Instant
    """When it expires."""
    source: str = ""
    """For a certificate that the user provides, the revision of the secret that it was read from."""
    renewal_requested_at: Instant | None = None
    """When a user asked for it to be replaced."""

    @property
    def renew_at(self) -> float:
        scheduled = self.not_before + (self.not_after - self.not_before) * 2 / 3
        return scheduled if self.renewal_requested_at is None else min(scheduled, self.renewal_requested_at)
