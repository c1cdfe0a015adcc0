"""Finding the builds that a service's build depends on."""

from __future__ import annotations

import pytest

from rmctl.cli.compose.dockerfiles import find_used_images
from rmctl.cli.compose.image_build import BuildMode
from rmctl.cli.manifests.compose import read_compose
from rmctl.cli.manifests.compose_options import ComposeOptions
from tests.support.compose_project import write


@pytest.mark.parametrize(
    ("dockerfile", "images"),
    [
        ("from --platform=$BUILDPLATFORM a as One\r\nFROM one\r\nCOPY --from=one x y\r\n", ["a"]),
        ("# FROM a\nFROM \\\n  # why\n  b:1 \\\n  AS c\n", ["b:1"]),
        ('ARG A=a TAG="1"\nARG B=${A}-b\nFROM $B:${TAG}\nARG A=c\nFROM ${A}', ["a-b:1", "a"]),
        ("ARG GIVEN=a\nARG EMPTY\nFROM ${GIVEN}:${EMPTY:-1}${GIVEN:+-slim}", ["given:1-slim"]),
        ("FROM ${GIVEN:-undeclared}", ["undeclared"]),
        ("FROM a\nCOPY --link --from=b x y\nRUN --mount=type=bind,from=c,target=/c make", ["a", "b", "c"]),
        ("FROM a\nRUN <<END\nfrom app import main\nEND", ["a"]),
        ("FROM", []),
    ],
)
def test_the_images_of_a_dockerfile(dockerfile, images):
    assert list(find_used_images(dockerfile, {"GIVEN": "given"}).values()) == images


@pytest.fixture
def builds(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def convert(**services):
        for name, (_, dockerfile) in services.items():
            write(f"{name}/Dockerfile", dockerfile)
        lines = (f"  {name}: {{build: {name}, {keys}}}\n" for name, (keys, _) in services.items())
        write("compose.yaml", "name: shop\nservices:\n" + "".join(lines))
        options = ComposeOptions(build_mode=BuildMode.BUILD, registry="a.invalid")
        return [(build.service, build.image, build.bases) for build in read_compose(["."], options).builds]

    return convert


@pytest.mark.parametrize("name", ["shop-base", "shop-base:latest", "localhost/shop-base", "a.invalid/shop/base"])
def test_a_base_is_built_first_under_each_of_its_names(builds, name):
    assert builds(web=("", f"FROM {name}"), base=("", "FROM scratch")) == [
        ("base", "a.invalid/shop/base", {}),
        ("web", "a.invalid/shop/web", {name: "base"}),
    ]


@pytest.mark.parametrize("keys", ["scale: 0", "deploy: {replicas: 0}", "profiles: [build]"])
def test_a_skipped_service_is_built_only_as_a_base_and_needs_no_repository(builds, keys):
    skipped = {"base": (f"{keys}, image: base", "FROM scratch"), "unused": (keys, "FROM scratch")}
    assert builds(web=("", "FROM base"), **skipped) == [
        ("base", "a.invalid/shop/web", {}),
        ("web", "a.invalid/shop/web", {"base": "base"}),
    ]


@pytest.mark.parametrize("keys", ["scale: 0", "profiles: [release]"])
def test_a_skipped_service_does_not_replace_its_published_image(builds, keys):
    base = (f"{keys}, image: a.invalid/base", "FROM scratch")
    assert builds(web=("", "FROM a.invalid/base"), base=base) == [("web", "a.invalid/shop/web", {})]


def test_neither_a_stage_nor_the_image_that_a_service_extends_is_another_service(builds):
    extends = ("image: node", "FROM node")
    converted = builds(one=extends, two=extends, web=("", "FROM scratch AS node\nFROM node"))
    assert [bases for _, _, bases in converted] == [{}, {}, {}]
