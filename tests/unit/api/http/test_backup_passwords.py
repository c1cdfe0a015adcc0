"""Which password a backup secret keeps as `oldPassword`."""

from __future__ import annotations

from pathlib import Path

import pytest

from rmctl.api.http.backup_passwords import with_old_password
from rmctl.api.http.problems import Problem
from rmctl.resources.names import Ref
from rmctl.store.auth.secrets import SecretFiles

SECRET = Ref("secret", "backups", "default")


def set_password(directory: Path, values: dict[str, str], *repositories: str) -> dict[str, str]:
    """The secret has the password `b`, after `a`. Each repository is the letters of the passwords that it may have."""
    files = SecretFiles(directory, lambda: "key")
    files.put_all("default", "backups", {"password": "b", "oldPassword": "a"})
    possible = {
        Ref("volume", f"v{index}", "default"): {files.digest("default", word).scoped for word in words}
        for index, words in enumerate(repositories)
    }
    files.put_all("default", "backups", with_old_password(SECRET, values, possible, files))
    return files.values("default", "backups")


@pytest.mark.parametrize(
    ("new", "repositories", "old"),
    [("c", ["b", "b"], "b"), ("c", ["a", ""], "a"), ("a", ["a", "b"], "b"), ("b", ["b"], "a"), ("c", [], "a")],
)
def test_the_password_that_opens_the_backups_is_kept(tmp_path: Path, new: str, repositories: list[str], old: str):
    assert set_password(tmp_path, {"password": new}, *repositories) == {"password": new, "oldPassword": old}


@pytest.mark.parametrize("repositories", [["a", "b"], ["ab"], ["x"]])
def test_a_third_password_is_refused_unless_the_old_one_is_stated(tmp_path: Path, repositories: list[str]):
    with pytest.raises(Problem, match="unfinished for volume/v0"):
        set_password(tmp_path, {"password": "c"}, *repositories)
    stated = {"password": "c", "oldPassword": "b"}
    assert set_password(tmp_path, stated, *repositories) == stated
