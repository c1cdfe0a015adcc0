"""Equivalent image references normalize to the same short form."""

from __future__ import annotations

import pytest

from rmctl.resources.records.images import is_reference, registry_of, short_reference

DIGEST = "sha256:" + "7f" * 32


@pytest.mark.parametrize(
    ("reference", "short", "registry"),
    [
        ("nginx", "nginx:latest", "docker.io"),
        ("nginx:1.27", "nginx:1.27", "docker.io"),
        ("library/nginx:1.27", "nginx:1.27", "docker.io"),
        ("docker.io/library/nginx:1.27", "nginx:1.27", "docker.io"),
        ("index.docker.io/library/nginx", "nginx:latest", "docker.io"),
        ("docker.io/bitnami/redis:7", "bitnami/redis:7", "docker.io"),
        ("localhost/bb", "localhost/bb:latest", "localhost"),
        ("localhost:5000/bb", "localhost:5000/bb:latest", "localhost:5000"),
        ("registry.example.com/library/api:1.4", "registry.example.com/library/api:1.4", "registry.example.com"),
        (f"nginx@{DIGEST}", f"nginx@{DIGEST}", "docker.io"),
        (f"127.0.0.1:5000/shop/api:1.4@{DIGEST}", f"127.0.0.1:5000/shop/api@{DIGEST}", "127.0.0.1:5000"),
    ],
)
def test_every_reference_has_one_short_form(reference: str, short: str, registry: str):
    assert (short_reference(reference), short_reference(short), registry_of(reference)) == (short, short, registry)


@pytest.mark.parametrize(
    "text", ["nginx", "nginx:1.27", "localhost/bb", "127.0.0.1:5000/shop/api:1.4", f"a.example/b/c_d@{DIGEST}"]
)
def test_valid_references_are_accepted(text: str):
    assert is_reference(text)


@pytest.mark.parametrize(
    "text", ["", "Nginx", "nginx:", "nginx latest", "a.example/B:1", "nginx@sha256:12", "http://a/b"]
)
def test_invalid_references_are_rejected(text: str):
    assert not is_reference(text)
