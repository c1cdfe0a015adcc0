"""Caches a cloud SDK's clients, and reads the credentials again once the provider rejects them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from threading import Lock
from typing import Any

from rmctl.controllers.providers.machines.cloud import CallFailed, FailureKind


@dataclass(frozen=True)
class SdkSession:
    config: Mapping[str, Any] = field(repr=False)
    """The contents of the SDK's files when the session was opened."""
    create_client: Callable[[Any, str], Any]
    """Takes a service and a region."""


class SdkClients:
    """Credentials that work are never replaced, because a shared file may have been switched to another account.

    `open_session` reads the SDK's files, and raises ValueError if they are invalid.
    """

    def __init__(self, open_session: Callable[[], SdkSession]) -> None:
        self._open_session = open_session
        self._session = open_session()
        self._lock = Lock()
        self._clients: dict[tuple[Any, str], Any] = {}
        self._was_rejected = False

    def get(self, service: Any, region: str) -> Any:
        """Clients are thread-safe, but the session that creates them is not."""
        with self._lock:
            if (service, region) not in self._clients:
                self._clients[service, region] = self._session.create_client(service, region)
            return self._clients[service, region]

    @contextmanager
    def renewing(self, rejections: tuple[FailureKind, ...] = ("CREDENTIALS",)) -> Iterator[None]:
        """Wrap a call. If it is rejected with a key that has been replaced, it fails as LATER, so it is retried."""
        if self._was_rejected:
            self._reopen()
        used = self._session.config
        try:
            yield
        except CallFailed as error:
            if error.kind not in rejections:
                raise
            self._reopen()
            if self._session.config != used:
                raise CallFailed("LATER", f"the credentials have changed, and the old ones got {error}") from None
            self._was_rejected = True
            raise

    def _reopen(self) -> None:
        with self._lock, suppress(ValueError, OSError):  # the file may be half written
            self._was_rejected = False
            self._session = self._open_session()
            self._clients.clear()
