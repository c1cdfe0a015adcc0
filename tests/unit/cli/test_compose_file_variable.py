"""Choosing a project's files with COMPOSE_FILE."""

from __future__ import annotations

from pathlib import Path

import pytest

from rmctl.cli.errors import BadManifest
from rmctl.cli.manifests.compose import read_compose
from rmctl.cli.manifests.compose_options import NO_OPTIONS
from rmctl.cli.manifests.documents import load
from tests.support.compose_conversion import Shop

UNREAD = "COMPOSE_FILE also lists prod.yaml; to merge the files, name each of them with -f"


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Shop:
    shop = Shop(tmp_path / "shop")
    shop.write("compose.yaml", "services: {web: {image: dev}}")
    shop.write("prod.yaml", "services: {web: {image: prod}}")
    monkeypatch.chdir(tmp_path)
    return shop


def image_of(name: str) -> str:
    (manifest,) = load([name])
    assert read_compose([name], NO_OPTIONS).document == manifest.document
    return manifest.document["spec"]["jobs"][0]["image"]


@pytest.mark.parametrize(
    "variables",
    ["COMPOSE_FILE=compose.yaml:prod.yaml", "COMPOSE_PATH_SEPARATOR=,\nCOMPOSE_FILE=./compose.yaml,prod.yaml"],
)
def test_a_directory_stands_for_the_listed_files_and_a_named_file_draws_a_warning(
    shop: Shop, variables: str, capsys: pytest.CaptureFixture[str]
) -> None:
    shop.write(".env", variables)
    assert (image_of("shop"), "warning" in capsys.readouterr().err) == ("prod", False)
    assert (image_of("shop/compose.yaml"), UNREAD in capsys.readouterr().err) == ("dev", True)


def test_the_shell_variable_applies_only_to_the_current_directory(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COMPOSE_FILE", "compose.yaml:prod.yaml")
    assert (image_of("shop"), UNREAD in capsys.readouterr().err) == ("dev", True)
    monkeypatch.chdir(shop.directory)
    assert image_of(".") == "prod"


@pytest.mark.parametrize(
    ("files", "message"), [("compose.yaml:gone.yaml", "gone.yaml: no such file"), ("../a.yaml", "in another directory")]
)
def test_a_list_that_cannot_be_followed_is_rejected(shop: Shop, files: str, message: str) -> None:
    shop.write(".env", f"COMPOSE_FILE={files}")
    with pytest.raises(BadManifest, match=message):
        load(["shop"])
