"""The ways in which obtaining a certificate can fail."""

from __future__ import annotations


class Unusable(Exception):
    """A certificate cannot be served, or an order has failed for good."""


class AccountLost(Unusable):
    """The ACME server no longer knows the account under the URL that it gave out."""


class TryLater(Exception):
    """The ACME server cannot proceed yet. `seconds` is set if it said for how long."""

    def __init__(self, message: str, seconds: float | None = None, *, is_failure: bool = True) -> None:
        super().__init__(message)
        self.seconds, self.is_failure = seconds, is_failure
