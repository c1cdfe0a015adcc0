"""What `rmctl setup` sends, and what it makes of a server's current settings."""

from __future__ import annotations

import tomllib

import pytest

from rmctl.cli.errors import UsageError
from rmctl.cli.main import main
from rmctl.cli.server.restic import parse_keys
from rmctl.cli.server.settings import list_overridden
from rmctl.cli.setup import inputs
from rmctl.cli.setup.host.env_files import list_flags, parse_env, with_flags
from rmctl.cli.setup.host.facts import Server, digest
from rmctl.cli.setup.inputs import UserSettings
from rmctl.cli.setup.settings import describe_difference, plan_settings
from rmctl.resources.installation import SETTINGS

ENV = "/etc/rmctl/server.env"
DEFAULTS = {"http": ["0.0.0.0:7443"], "agents": ["10.0.0.1:7444"], "publicNames": ["a.example"]}
WITH_FLAGS = Server(
    running="/opt/rmctl",
    env="RMCTL_SERVER_FLAGS=--agents 10.0.0.1:7444 --http=0.0.0.0:7443 --config /etc/own.toml\n"
    "RM_SERVER_PUBLICNAMES=a.example\nRM_SERVER_EFFECTWORKERS=2\nTOKEN=x\n",
    settings='agents = ["0.0.0.0:7444"]',
)


def applied(plan):
    digests = {path: digest(text) for path, text in plan.files.items()}
    return Server(running="/opt/rmctl", env=plan.files[ENV], settings=plan.files[SETTINGS], digests=digests)


def test_a_new_server_gets_a_file_instead_of_flags():
    plan = plan_settings(None, None, "", DEFAULTS)
    assert tomllib.loads(plan.files[SETTINGS]) == DEFAULTS
    assert parse_env(plan.files[ENV]) == {"RMCTL_SERVER_FLAGS": f"--config {SETTINGS}"}


def test_an_overridden_value_does_not_start_to_apply_by_itself():
    assert plan_settings(WITH_FLAGS, None, "", DEFAULTS).files == {}
    for plan in (
        plan_settings(WITH_FLAGS, None, "lab", DEFAULTS),
        plan_settings(WITH_FLAGS, UserSettings({}), "lab", DEFAULTS),
    ):
        assert plan.after == {**DEFAULTS, "effectWorkers": 2, "members": "lab"}


def test_sent_settings_apply_despite_flags_and_variables_and_only_once():
    sent = UserSettings({"agents": ["0.0.0.0:7444"], "effectWorkers": 4, "publicNames": ["b.example"]})
    plan = plan_settings(WITH_FLAGS, sent, "", DEFAULTS)
    assert plan.after == {**DEFAULTS, **sent.values, "publicNames": ["b.example", "a.example"]}
    assert parse_env(plan.files[ENV]) == {"TOKEN": "x", "RMCTL_SERVER_FLAGS": f"--config {SETTINGS}"}
    assert plan_settings(applied(plan), sent, "", DEFAULTS).files == {}


@pytest.mark.parametrize(
    ("sent", "group"), [(None, "lab"), (UserSettings({}), "lab"), (UserSettings({"members": ""}), "")]
)
def test_members_are_kept_until_the_settings_say_otherwise(sent, group):
    shared = applied(plan_settings(None, None, "lab", DEFAULTS))
    plan = plan_settings(shared, sent, "", DEFAULTS)
    assert (plan.after["members"], plan.owner_group) == (group, group)


def test_the_difference_shows_no_secret():
    values = {"aws": {"endpoint": "https://u:hush@h/?key=hush"}, "nodeServices": [{"env": {"A": "hush"}}]}
    sent = UserSettings(values, {inputs.KEYS_FILE: "hush"})
    plan = plan_settings(applied(plan_settings(None, None, "", DEFAULTS)), sent, "", DEFAULTS)
    assert list(describe_difference(plan)) == [
        '+ aws.endpoint = "https://…@h/?…"',
        "+ nodeServices = …",
        f"send {inputs.KEYS_FILE}",
    ]


def test_the_server_names_only_the_values_that_differ(tmp_path):
    path = tmp_path / "server.toml"
    path.write_text('http = ["a:1"]\nagents = ["a:2"]\n[cadence]\nkeepDays = 5\nkeepChanges = 1000')
    assert list(list_overridden({"http": ("a:1",), "agents": ("b:2",)}, path, {"RM_SERVER_CADENCE_KEEPDAYS": "6"})) == [
        f"agents in {path} has no effect, because --agents overrides it",
        f"cadence.keepDays in {path} has no effect, because RM_SERVER_CADENCE_KEEPDAYS overrides it",
    ]


def test_only_the_named_oci_profile_and_its_key_are_sent(tmp_path):
    (tmp_path / "key.pem").write_text("key")
    (tmp_path / "oci").write_text("[DEFAULT]\nregion=r\n[fleet]\nkey_file=key.pem\n[other]\npass_phrase=hush\n")
    text = '[oci]\ncompartment = "c"\nconfig = "oci"\nprofile = "fleet"\n[aws]\ncredentials = "/only/there"'
    (tmp_path / "server.toml").write_text(text, encoding="utf-8-sig", newline="\r\n")
    settings = inputs.read_settings(tmp_path / "server.toml")
    assert settings.values["aws"] == {"credentials": "/only/there"}
    assert settings.files == {
        settings.values["oci"]["config"]: "[fleet]\nkey_file=/etc/rmctl/files/oci.key\nregion=r\n",
        "/etc/rmctl/files/oci.key": "key",
    }


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("http = [", "end of document"),
        ("effectWorker = 4", "effectWorker"),
        ('agents = ["7444"]', 'settings.agents: "7444" is not a valid address'),
        ('store = "postgresql://db/rmctl"', "does not move the database"),
        ('aws.credentials = "absent"', "aws.credentials: .* is not a readable file"),
        ('backup = {to = "/tmp/backups", passwordFile = "server.toml"}', "cannot keep files in"),
    ],
)
def test_bad_settings_are_refused_on_the_client(tmp_path, text, error):
    (tmp_path / "server.toml").write_text(text)
    with pytest.raises(UsageError, match=error):
        inputs.read_settings(tmp_path / "server.toml")


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ([], "SERVER"),
        (["a", "--agent-option", "--zones x"], "--zones"),
        (["a", "--agent-option=--node=x"], "setup decides --node"),
        (["a", "--agent-option", "--label x"], "expected KEY=VALUE"),
        (["a", "--pool", "A b"], '--pool "A b"'),
        (["a", "--definitions", "absent"], "has no directory resource-managers"),
        (["a", "--restore", "/srv/absent"], "needs the repository's password"),
        (["a", "--remove", "b"], "rmctl setup --remove b"),
    ],
)
def test_bad_options_are_refused_before_ssh_runs(words, error, capsys, monkeypatch):
    monkeypatch.setenv("PATH", "")
    assert main(["setup", *words]) == 2
    assert error in capsys.readouterr().err


@pytest.mark.parametrize("old", ["--a 1", '"--a\n1"', "--a \\\n1"])
def test_flags_are_replaced_whole_and_stay_text(old):
    flags = ["--share", """/a b/'c"\\$HOME"""]
    text = with_flags(f"A=1\nRMCTL_AGENT_FLAGS={old}\n# mine\nB=2", "agent", flags)
    assert text.startswith("A=1\n# mine\nB=2\nRMCTL")
    assert list_flags(text, "agent") == flags


@pytest.mark.parametrize("text", ["AWS_A=b/c+", '\ufeffexport AWS_A="b/c+"\r\n', "#AWS_B=1\nPATH=x\nAWS_A = 'b/c+'"])
def test_storage_keys_are_read_as_people_write_them(text):
    assert parse_keys(text) == {"AWS_A": "b/c+"}


@pytest.mark.parametrize(
    ("change", "password", "is_opened"),
    [({"maxAgeHours": 50}, "old", False), ({"to": "/mnt/new"}, "old", True), ({}, "new", True)],
)
def test_the_backup_target_is_tried_only_if_it_or_its_credentials_change(change, password, is_opened):
    def sending(server, backup, password):
        values = {"backup": {"to": "/mnt/old", "passwordFile": inputs.PASSWORD_FILE, **backup}}
        return plan_settings(server, UserSettings(values, {inputs.PASSWORD_FILE: password}), "", DEFAULTS)

    first = sending(None, {}, "old")
    assert first.changes_backup_access
    assert sending(applied(first), change, password).changes_backup_access == is_opened
