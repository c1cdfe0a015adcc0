"""Presents each simulation seed to the recorder as a test."""

from __future__ import annotations

from contextlib import suppress
from functools import partialmethod
from itertools import count

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509 import CertificateBuilder

from tests.simulation.world import Violation, World


@pytest.fixture(autouse=True)
def _reproducible_certificates(monkeypatch: pytest.MonkeyPatch) -> None:
    """Decisions contain the digests of certificates, and OpenSSL's random numbers cannot be seeded."""
    numbers = count(1)
    monkeypatch.setattr(ec, "generate_private_key", lambda curve: ec.derive_private_key(next(numbers), curve))
    monkeypatch.setattr(CertificateBuilder, "sign", partialmethod(CertificateBuilder.sign, ecdsa_deterministic=True))


def test_seed(traced_seed: str) -> None:
    profile, _, seed = traced_seed.partition(":")
    world = World(int(seed), profile)
    with suppress(Violation):  # the laws are not on trial here, and a new violation shows as a difference
        world.run()
    world.scheduler.close()
