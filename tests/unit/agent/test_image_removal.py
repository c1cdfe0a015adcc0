"""Choosing the images to remove when the disk is full."""

from __future__ import annotations

from pathlib import Path

from rmctl.agent.containers.engine import Image
from rmctl.agent.containers.removal import PulledImages, references_of


def an_image(name: str) -> Image:
    return Image(name, (f"{name}:1",), (f"{name}@sha256:0",))


def test_unused_images_pulled_by_the_agent_are_removed_oldest_first(tmp_path: Path) -> None:
    times = iter((3.0, 1.0, 2.0))
    pulled = PulledImages(tmp_path / "images.json", lambda: next(times))
    images = [an_image(name) for name in ("new", "old", "used", "by-hand")]
    for image in images[:3]:
        pulled.add(image.id)
    for tracker in (pulled, PulledImages(tmp_path / "images.json")):
        assert [image.id for image in tracker.list_unused(images, {"used"})] == ["old", "new"]


def test_an_image_that_was_removed_and_pulled_manually_is_no_longer_managed(tmp_path: Path) -> None:
    pulled = PulledImages(tmp_path / "images.json")
    pulled.add("a")
    assert (pulled.list_unused([], ()), pulled.list_unused([an_image("a")], ())) == ((), ())


def test_an_untagged_image_is_referenced_by_its_digest() -> None:
    assert references_of(Image("a", (), (), "sha256:7"), ["sha256:7", "sha256:8"]) == {"sha256:7", "sha256:8"}
    assert references_of(Image("7", (), ()), []) == {"sha256:7"}
    assert references_of(an_image("a"), ["sha256:0"]) == {"a:1", "a@sha256:0"}
