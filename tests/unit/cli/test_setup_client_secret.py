"""`setup --config` sends `sso.clientSecretFile`, scheduled backups hold it, and `setup --restore` puts it back."""

from __future__ import annotations

import tomllib

import pytest

from rmctl.cli.server import backups
from rmctl.cli.setup import inputs, restoring
from rmctl.cli.setup.checks import SetupRefused
from rmctl.cli.setup.settings import describe_difference, plan_settings
from rmctl.resources.installation import CLIENT_SECRET, SENT_FILES, SETTINGS, SETTINGS_HEADER

SENT = f"{SENT_FILES}/{CLIENT_SECRET}"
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
def test_a_backup_holds_the_secret_that_the_settings_name_and_no_other_key(tmp_path, monkeypatch, is_named):
    monkeypatch.setattr(backups, "SENT_FILES", str(tmp_path))
    for name in (CLIENT_SECRET, "aws.credentials"):
        (tmp_path / name).write_text("hush")
    text = TEXT.replace("sso-secret", str(tmp_path / CLIENT_SECRET)) if is_named else ""
    (tmp_path / "server.toml").write_text(SETTINGS_HEADER + text)
    backups._stage_installation(tmp_path / "server.toml", tmp_path / "staged")
    staged = sorted(path.name for path in (tmp_path / "staged").iterdir())
    assert staged == (["server.toml", CLIENT_SECRET] if is_named else ["server.toml"])


def test_a_restore_needs_no_copy_of_the_secret(sent):
    source = inputs.BackupSource("/srv/backups")
    assert restoring._with_credentials(dict(sent.values), source, "hush") == sent
    with pytest.raises(SetupRefused):
        restoring._with_credentials(dict(sent.values), source, "")
