"""`setup --config` sends the files of `[sso]` and `[providers]`, backups hold them, and `--restore` puts them back."""

from __future__ import annotations

import tomllib

import pytest

from rmctl.cli.server import backups
from rmctl.cli.setup import inputs, restoring
from rmctl.cli.setup.checks import SetupRefused
from rmctl.cli.setup.settings import describe_difference, plan_settings
from rmctl.resources.installation import SENT_FILES, SETTINGS, SETTINGS_HEADER

SENT = f"{SENT_FILES}/sso.clientSecretFile"
HELD = ["providers.mine.credentials", "providers.mine/mine.py", "sso.clientSecretFile"]
TEXT = """
[sso]
issuer = "https://git.example.com"
clientId = "fleet"
clientSecretFile = "sso-secret"
rules = [{match = {groups = "acme:ops"}, role = "admin"}]

[[ci]]
issuer = "https://ci.example.com"
match = {repository_owner_id = "9", repository_id = "42", ref = "refs/heads/main"}
user = "shop-ci"
role = "deployer"
projects = ["production"]
"""


@pytest.fixture
def sent(tmp_path):
    (tmp_path / "server.toml").write_text(TEXT)
    (tmp_path / "sso-secret").write_text("hush")
    return inputs.read_settings(tmp_path / "server.toml")


def test_the_secret_is_sent_and_not_shown(sent):
    plan = plan_settings(None, sent, "", {})
    assert plan.files[SENT] == "hush"
    assert tomllib.loads(plan.files[SETTINGS]) == tomllib.loads(TEXT.replace("sso-secret", SENT))
    assert "hush" not in "".join(describe_difference(plan))


@pytest.mark.parametrize("is_named", [True, False])
def test_a_backup_holds_the_files_that_the_settings_name_and_no_other_key(tmp_path, monkeypatch, is_named):
    monkeypatch.setattr(backups, "SENT_FILES", str(tmp_path))
    (tmp_path / "providers.mine").mkdir()
    for name in (*HELD, "aws.credentials"):
        (tmp_path / name).write_text("hush")
    named = [*HELD, "aws.credentials"] if is_named else []
    (tmp_path / "server.toml").write_text(f"{SETTINGS_HEADER}files = {[str(tmp_path / name) for name in named]}")
    backups._stage_installation(tmp_path / "server.toml", tmp_path / "staged")
    files = tmp_path / "staged" / "files"
    assert sorted(str(path.relative_to(files)) for path in files.rglob("*") if path.is_file()) == (
        HELD if is_named else []
    )


def test_a_restore_needs_no_copy_of_the_secret(sent):
    source = inputs.BackupSource("/srv/backups")
    assert restoring._with_credentials(dict(sent.values), source, {SENT: "hush"}) == sent
    with pytest.raises(SetupRefused):
        restoring._with_credentials(dict(sent.values), source, {})
