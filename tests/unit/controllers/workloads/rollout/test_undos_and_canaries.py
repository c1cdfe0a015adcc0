"""An undo skips the canary pause only for the entries that it returns to a good version."""

from __future__ import annotations

import pytest

from tests.fixtures.controller_fleets import api_user, one_node_fleet  # noqa: F401
from tests.support.canary_bundle import BUNDLE, SMALL, entry, fail, pause, site, started_with
from tests.support.disruptions import variants

pytestmark = pytest.mark.slow

PAUSED = ["new", "good", "good"]


def template(version):
    return {"command": ["serve"], "files": {"conf": version}, "requirements": SMALL}


def use_templates(user, *names, **fields):
    for name in names:
        user.apply(f"template/{name}", template("good"))
    user.apply(BUNDLE, site(*({"jobName": name, "count": 3, **fields} for name in names)))


def delete_and_restore(user, name):
    user.fleet.delete(name)  # the API refuses this while the template is in use
    user.undo(name)
    user.fleet.advance(2)


def state(fleet):
    return started_with(fleet), fleet.get(BUNDLE).status.rollout.is_paused


@variants("changed", "template", "bundle")
def test_restoring_a_deleted_template_keeps_the_pause(fleet, user, changed):
    use_templates(user, "web")
    if changed == "template":
        user.apply("template/web", template("new"))
    else:
        user.apply(BUNDLE, site({"jobName": "web", "count": 3, "files": {"conf": "new"}}))
    delete_and_restore(user, "template/web")
    assert state(fleet) == (PAUSED, True)


def test_restoring_a_deleted_template_keeps_the_halt(fleet, user):
    use_templates(user, "web")
    fail(user, "template/web", template("new"))
    halt = fleet.get(BUNDLE).status.rollout.halt
    delete_and_restore(user, "template/web")
    assert (started_with(fleet), fleet.get(BUNDLE).status.rollout.halt.job) == (PAUSED, halt.job)


def test_undoing_one_template_keeps_the_pause_of_another(fleet, user):
    use_templates(user, "api", "web")
    user.apply("template/api", template("new"))
    user.promote(BUNDLE)
    user.apply("template/web", template("new"))
    user.undo("template/api")
    assert state(fleet) == (["good"] * 3 + PAUSED, True)


def test_undoing_an_undo_pauses_again(fleet, user):
    pause(user)
    user.undo(BUNDLE)
    user.undo(BUNDLE, to=2)
    assert state(fleet) == (PAUSED, True)


def test_undoing_an_unrelated_change_keeps_the_pause(fleet, user):
    pause(user)
    user.apply(BUNDLE, site(entry("new"), update={"canary": 1, "maxUnavailable": 2}))
    user.undo(BUNDLE, to=2)
    assert state(fleet) == (PAUSED, True)


def test_an_undo_of_the_bundle_does_not_promote_its_template(fleet, user):
    use_templates(user, "web")
    user.apply(BUNDLE, site({"jobName": "web", "count": 3, "env": {"V": "2"}}))
    user.promote(BUNDLE)
    user.apply("template/web", template("new"))
    user.undo(BUNDLE, to=1)
    assert state(fleet) == (PAUSED, True)


@pytest.mark.parametrize("is_paused", [False, True])
def test_an_undo_to_an_earlier_good_version_skips_the_pause(fleet, user, is_paused):
    pause(user)
    user.promote(BUNDLE)
    if is_paused:
        user.apply(BUNDLE, site(entry("newer")))
    user.undo(BUNDLE, to=1)
    assert state(fleet) == (["good"] * 3, False)
