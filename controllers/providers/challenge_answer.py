"""Records the answer to an order's ACME challenge before it is sent, so that no retry or other server repeats it."""

from __future__ import annotations

from rmctl.store.auth import certificates
from rmctl.store.auth.certificates import Answer
from rmctl.store.db.transaction import Tx
from rmctl.store.store import Store

VALIDATION_TIMEOUT_SECONDS = 120.0


class ChallengeAnswer:
    """One effect's right to answer its order's challenge.

    Let's Encrypt leaves a challenge `pending` during its validation, and counts every answer against the limit of
    failed validations. A lost answer looks the same as a running validation, so only the timeout tells them apart.
    """

    def __init__(self, store: Store, certificate: str, order: str, effect: str) -> None:
        self._store, self._certificate, self._order, self._effect = store, certificate, order, effect

    def claim(self) -> bool:
        """Record the answer and return True, unless the order already has one."""
        with self._store.read() as tx:
            if not self._may_answer(tx):
                return False
        return self._store.write(self._record)

    def release(self) -> None:
        """Forget an answer that the authority has turned away without starting a validation."""

        def remove(tx: Tx) -> None:
            if (answer := self._find(tx)) is not None and answer.effect == self._effect:
                certificates.remove_answer(tx, self._certificate)

        self._store.write(remove)

    def is_overdue(self) -> bool:
        """Whether the validation that this effect started should have ended."""
        with self._store.read() as tx:
            answer = self._find(tx)
            return answer is not None and answer.effect == self._effect and _has_timed_out(answer, tx.now)

    def _record(self, tx: Tx) -> bool:
        if not self._may_answer(tx):
            return False
        certificates.put_answer(tx, self._certificate, Answer(self._order, self._effect, tx.now))
        return True

    def _may_answer(self, tx: Tx) -> bool:
        """The authority returns a pending order again when asked for a new one, so a later effect can inherit it."""
        answer = self._find(tx)
        return answer is None or (answer.effect != self._effect and _has_timed_out(answer, tx.now))

    def _find(self, tx: Tx) -> Answer | None:
        answer = certificates.find_answer(tx, self._certificate)
        return answer if answer is not None and answer.order == self._order else None


def _has_timed_out(answer: Answer, now: float) -> bool:
    return now >= answer.at + VALIDATION_TIMEOUT_SECONDS
