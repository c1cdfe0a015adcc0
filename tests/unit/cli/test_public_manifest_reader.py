"""`rmctl.manifests` reads a checkout as `apply -R` does, and nothing outside it."""

from __future__ import annotations

from pathlib import Path

import pytest

from rmctl.cli.manifests.documents import load
from rmctl.manifests import InvalidManifest, NoManifests, read_manifests

WEB = """\
apiVersion: rmctl/v1
kind: Bundle
metadata: {name: web, labels: {tier: front}, annotations: {team: shop}}
spec:
  jobs:
    - jobName: web
      command: [serve, $HOME]
"""
OUTSIDE = "is not in the checkout"


def with_file(source: str) -> str:
    return f"{WEB}      files: {{site.conf: {source}}}\n"


@pytest.fixture
def root(tmp_path: Path) -> Path:
    (tmp_path / "private").mkdir()
    (tmp_path / "private" / "web.yaml").write_text(WEB)
    write(tmp_path / "checkout", {"shared/site.conf": "listen 80\n", ".git/config": ""})
    return tmp_path / "checkout"


def write(root: Path, files: dict[str, str | bytes | Path]) -> None:
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        if isinstance(content, Path):
            (root / name).symlink_to(content)
        else:
            (root / name).write_bytes(content if isinstance(content, bytes) else content.encode())


def test_a_checkout_is_read_as_apply_reads_it(root: Path) -> None:
    files = {
        "prod/a/web.YAML": with_file("{from: ../../shared/site.conf}"),
        "prod/empty.yaml": "# later\n",
        "prod/flat.json": '{"bundleId": "flat", "jobs": [{"jobName": "a", "command": ["true"]}]}',
        "prod/.github/ci.yaml": "on: push",
        "prod/link.yaml": Path("../shared/note.yaml"),
        "prod/README.md": "text",
        "shared/note.yaml": "{apiVersion: rmctl/v1, kind: note, metadata: {key: 'a#1'}, spec: {any: thing}}",
    }
    write(root, files)
    manifests = read_manifests(root, "prod")
    applied = load([str(root / "prod")], recursive=True)
    assert [each.spec for each in manifests] == [each.document["spec"] for each in applied]
    assert [(each.kind, each.name, each.location) for each in manifests] == [
        ("bundle", "web", "prod/a/web.YAML:2:1"),
        ("bundle", "flat", "prod/flat.json:1:1"),
        ("note", "a#1", "prod/link.yaml:1:24"),
    ]
    assert (manifests[0].labels, manifests[0].annotations) == ({"tier": "front"}, {"team": "shop"})


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (WEB.replace("command", "comand"), r"^prod/a\.yaml:7:7: .*did you mean command"),
        (WEB.replace("rmctl/v1", "v1"), r"^prod/a\.yaml:1:1: apiVersion: expected rmctl/v1"),
        (WEB.replace("name: web,", "generateName: web-,"), r"^prod/a\.yaml:3:12: metadata.generateName"),
        (WEB.replace("kind: Bundle\n", ""), r"^prod/a\.yaml:1:1: kind: required"),
        (f"{WEB}---\n{WEB}", r"^prod/a\.yaml:11:12: bundle/web: defined twice"),
        ("", r"^prod/a\.yaml: is blank"),
        (" \n", r"^prod/a\.yaml: is blank"),
        (b"\xff", r"^prod/a\.yaml: .*UTF-8"),
        ("services: {web: {image: '${HOME}'}}", r"^prod/a\.yaml: this is a compose file; .*rmctl convert"),
        ('{"services": {"web": {}}}', "this is a compose file"),
        (Path("../../private/web.yaml"), f"^prod/a.yaml: {OUTSIDE}"),
        (Path("../../private/none.yaml"), f"^prod/a.yaml: {OUTSIDE}"),
        (Path("a.yaml"), f"^prod/a.yaml: {OUTSIDE}"),
        (with_file("{from: ../../private/web.yaml}"), rf"^prod/a\.yaml:8:\d+: .*{OUTSIDE}"),
        (with_file("{from: ../../private/none}"), OUTSIDE),
        (with_file("{from: ../out/web.yaml}"), OUTSIDE),
        (with_file("{from: ../.git/config}"), OUTSIDE),
        (with_file("{from: ../shared}"), "is a directory; only small text files"),
        (with_file("{from: ../shared/site.conf, upload: true}"), "only small text files"),
        (with_file("{from: ../large}"), "is stored in Git LFS"),
    ],
)
def test_a_problem_names_its_file(root: Path, content: str | bytes | Path, message: str) -> None:
    pointer = "version https://git-lfs.github.com/spec/v1\noid sha256:00\nsize 9\n"
    write(root, {"prod/a.yaml": content, "out": root.parent / "private", "large": pointer})
    with pytest.raises(InvalidManifest, match=message) as caught:
        read_manifests(root, "prod")
    assert str(root) not in str(caught.value)


@pytest.mark.parametrize("directory", ["shared", "none", "out", "../private", ".git"])
def test_a_directory_without_manifests_is_not_an_empty_set(root: Path, directory: str) -> None:
    write(root, {"out": root.parent / "private"})
    with pytest.raises(NoManifests, match=directory):
        read_manifests(root, directory)


def test_a_linked_directory_is_read_once_and_a_loop_ends(root: Path) -> None:
    links = {"prod/a": "../shared", "prod/b": "../shared", "prod/up": "..", "prod/here": ".", "shared/back": "../prod"}
    write(root, {"shared/web.yaml": WEB, "staging/web.yaml": WEB} | {name: Path(to) for name, to in links.items()})
    assert [each.location for each in read_manifests(root, "prod")] == ["prod/a/web.yaml:2:1"]


@pytest.mark.parametrize(
    ("target", "problem"), [("../gone", OUTSIDE), ("../../private", OUTSIDE), ("../vendor", "such as a submodule")]
)
def test_a_link_that_may_hide_manifests_is_invalid(root: Path, target: str, problem: str) -> None:
    write(root, {"prod/web.yaml": WEB, "prod/billing": Path(target)})
    (root / "vendor" / "submodule").mkdir(parents=True)
    with pytest.raises(InvalidManifest, match=f"^prod/billing.*{problem}"):
        read_manifests(root, "prod")


def test_an_empty_list_is_an_empty_set(root: Path) -> None:
    write(root, {"none.yaml": "{kind: List, items: []}"})
    assert read_manifests(root) == []
