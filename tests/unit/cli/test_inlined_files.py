"""Inlining the files that a manifest references with `from`."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from rmctl.cli.errors import BadManifest
from rmctl.cli.manifests.archives import Archive
from rmctl.cli.manifests.documents import load
from rmctl.resources.canonical_json import Document

ONLY_TEXT = "fill and each require a small text file"
BUNDLE = """\
kind: bundle
metadata: {name: site}
spec:
  jobs:
    - jobName: web
      files:
        conf/site.conf: SOURCE
"""


def load_files(directory: Path, source: str) -> Document:
    (directory / "site.yaml").write_text(BUNDLE.replace("SOURCE", source), encoding="utf-8")
    (manifest,) = load([str(directory / "site.yaml")])
    (entry,) = manifest.document["spec"]["jobs"]
    files: Document = entry["files"]
    return files


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("{from: ./site.conf}", "é ${x}\n"),
        ("{from: site.conf, fill: true}", {"text": "é ${x}\n", "fill": True}),
        ("{text: a}", {"text": "a"}),
    ],
)
def test_from_is_replaced_with_the_file_contents(tmp_path: Path, source: str, expected: object) -> None:
    (tmp_path / "site.conf").write_text("é ${x}\n", encoding="utf-8")
    assert load_files(tmp_path, source) == {"conf/site.conf": expected}


def test_upload_makes_a_small_text_file_a_blob(tmp_path: Path) -> None:
    (tmp_path / "run.sh").write_text("exit\n", encoding="utf-8")
    blob = {"blob": Archive(tmp_path / "run.sh", "run.sh").digest}
    assert load_files(tmp_path, "{from: run.sh, upload: true}") == {"conf/site.conf": blob}
    assert load_files(tmp_path, "{from: run.sh, upload: false}") == {"conf/site.conf": "exit\n"}
    with pytest.raises(BadManifest, match="upload: expected true or false"):
        load_files(tmp_path, "{from: run.sh, upload: 1}")
    with pytest.raises(BadManifest, match=ONLY_TEXT):
        load_files(tmp_path, "{from: run.sh, upload: true, fill: true}")


@pytest.mark.parametrize("name", ["src", "src/binary", "src/latin", "src/large"])
def test_anything_but_a_small_text_file_becomes_a_blob(tmp_path: Path, name: str) -> None:
    (tmp_path / "src").mkdir()
    for file, content in {"binary": b"a\0b", "latin": b"a\xe9", "large": b"a" * (64 * 1024 + 1)}.items():
        (tmp_path / "src" / file).write_bytes(content)
    blob = Archive(tmp_path / name, name).digest
    assert load_files(tmp_path, f"{{from: {name}}}") == {"conf/site.conf": {"blob": blob}}


def test_files_are_inlined_in_templates_and_list_items(tmp_path: Path) -> None:
    (tmp_path / "a").write_text("1", encoding="utf-8")
    template = '{"kind": "template", "metadata": {"name": "t"}, "spec": {"files": {"a": {"from": "a"}}}}'
    (tmp_path / "t.json").write_text(f'{{"kind": "List", "items": [{template}]}}', encoding="utf-8")
    (manifest,) = load([str(tmp_path / "t.json")])
    assert manifest.document["spec"] == {"files": {"a": "1"}}


@pytest.mark.parametrize(
    ("source", "line"),
    [
        ("{from: none}", '.from: "none": no such file'),
        ("{from: ., fill: true}", f'.from: "." is a directory; {ONLY_TEXT}'),
        ("{from: 5}", ".from: expected a file path"),
        ("{from: ../x}", '.from: "../x" is outside the manifest directory, which is not in a Git work tree'),
        (
            "{from: /etc/hostname}",
            '.from: "/etc/hostname" is outside the manifest directory, which is not in a Git work tree',
        ),
        ("{from: link}", '.from: "link" is outside the manifest directory, which is not in a Git work tree'),
        ("{from: binary, fill: true}", f'.from: "binary" contains a NUL byte; {ONLY_TEXT}'),
        ("{from: latin, each: web}", f'.from: "latin" has invalid UTF-8 at byte 1; {ONLY_TEXT}'),
        ("{from: large, fill: true}", f'.from: "large" is 257 KiB, and the limit for text is 64 KiB; {ONLY_TEXT}'),
        ("{from: latin, text: a}", ": has both text and from; remove one of them"),
    ],
)
def test_a_file_that_cannot_be_inlined_is_reported_with_its_line(tmp_path: Path, source: str, line: str) -> None:
    directory = tmp_path / "manifests"
    directory.mkdir()
    (tmp_path / "outside").write_text("private", encoding="utf-8")
    (directory / "link").symlink_to(tmp_path / "outside")
    (directory / "binary").write_bytes(b"a\0b")
    (directory / "latin").write_bytes(b"a\xe9")
    (directory / "large").write_bytes(b"a" * (256 * 1024 + 1))
    with pytest.raises(BadManifest) as caught:
        load_files(directory, source)
    (problem,) = caught.value.lines()
    position, _, message = problem.partition(": ")
    assert (position.rpartition("/")[2][:12], message) == ("site.yaml:7:", f"spec.jobs[0].files.conf/site.conf{line}")


def test_from_may_lead_anywhere_in_the_git_work_tree_but_not_out_of_it(tmp_path: Path) -> None:
    root, deploy = tmp_path / "shop", tmp_path / "shop/deploy"
    for directory in (deploy, root / "app"):
        directory.mkdir(parents=True)
    subprocess.run(["git", "init", "-q", root], check=True)
    for file in (root / "app/main.py", tmp_path / "private"):
        file.write_text("text", encoding="utf-8")
    (root / "link").symlink_to(tmp_path / "private")
    assert load_files(deploy, "{from: ../app}") == {"conf/site.conf": {"blob": Archive(root / "app", "app").digest}}
    assert load_files(deploy, "{from: ../app/main.py}") == {"conf/site.conf": "text"}
    for name in ("../../private", "../link", "../.git/config"):
        with pytest.raises(BadManifest, match="is outside the manifest's Git work tree"):
            load_files(deploy, f"{{from: {name}}}")


def test_the_job_directory_is_quoted_in_a_field_path(tmp_path: Path) -> None:
    with pytest.raises(BadManifest, match=r'spec\.jobs\[0\]\.files\["\."\]\.from: "\.\./app" is outside'):
        load_files(tmp_path, "a\n        .: {from: ../app}")
