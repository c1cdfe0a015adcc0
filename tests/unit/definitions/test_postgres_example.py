"""When the example PostgreSQL operator changes its image."""

from pathlib import Path

import pytest

from rmctl.testing import Invalid, Trial

DEFINITION = Path(__file__).parents[3] / "examples/16-controllers/postgres.resource_manager.py"


def apply(trial, image, **spec):
    trial.apply("shop", {"image": image, "backupTo": "/backups", **spec})
    trial.run()


def report_backup(trial, request):
    trial.set_ready("volume/shop/data", status={"lastBackup": {"id": "1", "at": 1, "request": request}})
    trial.run()


def image(trial):
    return trial.find("bundle/shop").spec["jobs"][0]["image"]


@pytest.fixture
def trial():
    """A database that has served with postgres:17.1."""
    with Trial(DEFINITION) as trial:
        apply(trial, "postgres:17.1")
        trial.set_ready("postgres/shop", status={"image": "postgres:17.1"})
        yield trial


def test_it_has_at_most_100_lines():
    assert len(DEFINITION.read_text().splitlines()) <= 100


def test_an_upgrade_waits_for_its_own_backup(trial):
    apply(trial, "postgres:17.2")
    report_backup(trial, None)
    assert image(trial) == "postgres:17.1"
    assert trial.get("shop").condition("Ready") == "False/BackingUp"

    report_backup(trial, "postgres:17.2")
    assert image(trial) == "postgres:17.2"


@pytest.mark.parametrize("wanted", ["postgres:17.1", "postgres:17.3"])
def test_after_an_image_that_never_served_the_last_good_one_runs_first(trial, wanted):
    apply(trial, "postgres:18")
    report_backup(trial, "postgres:18")
    apply(trial, wanted)
    assert image(trial) == "postgres:17.1"


def test_passwords_and_data_return_to_a_database_that_is_applied_again(trial):
    passwords = trial.secret("shop", "postgres"), trial.secret("shop-backups", "password")
    volume = trial.find("volume/shop/data").document["metadata"]["uid"]
    trial.delete("shop")
    trial.run()
    assert trial.get("shop") is None
    apply(trial, "postgres:17.1")
    assert (trial.secret("shop", "postgres"), trial.secret("shop-backups", "password")) == passwords
    assert trial.children("shop")["volume/shop/primary/data"].document["metadata"]["uid"] == volume


def test_a_role_that_cannot_name_a_key_is_refused(trial):
    with pytest.raises(Invalid, match="roles"):
        apply(trial, "postgres:17.1", roles=['x"; DROP DATABASE orders'])
