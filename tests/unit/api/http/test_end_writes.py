"""Writes of `endDateTime`, and the changes to a bundle that do not retry its failed jobs."""

from __future__ import annotations

import time

from rmctl.api.http.presenters.bundle import BundlePresenter
from rmctl.resources.defaults import EXTEND_MANAGER
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job_fields.protection import PROTECTED_UNTIL
from rmctl.resources.names import Ref
from rmctl.store import resources
from tests.fixtures.api_servers import api_with_pool  # noqa: F401
from tests.support.builders import a_bundle, a_job_entry
from tests.support.http_serving import a_document

PAST, START, END = "2001-01-01T00:00:00Z", "2999-01-01T12:00:00Z", "2999-01-01T15:00:00+02:00"
BUNDLE = Ref("bundle", "ch-1", "default")


def apply(served, entry=(), **bundle):
    return served.apply(a_document(spec=a_bundle(a_job_entry("run", **dict(entry)), **bundle)))


def test_a_bad_end_is_rejected(served):
    early = "must be after startDateTime (2999-01-01T13:00:00Z), got 2999-01-01T12:00:00Z"
    responses = {
        f"spec.endDateTime: {early}": apply(served, startDateTime=END, endDateTime=START),
        f"spec.jobs[0].endDateTime: {early}": apply(served, {"endDateTime": START}, startDateTime=END),
        f"spec.endDateTime: must be in the future, got {PAST}": apply(served, endDateTime=PAST),
        "spec.jobs[0].endDateTime: must be in the future": apply(served, {"endDateTime": PAST}, endDateTime=END),
    }
    assert [each.text for text, each in responses.items() if text not in each.json()["message"]] == []
    for value in ("22:00", "2999-01-01T12:00:00", 5):
        for write in (lambda fields: apply(served, fields), lambda fields: apply(served, **fields)):
            start, end = (write({name: value}).json()["message"] for name in ("startDateTime", "endDateTime"))
            assert end == start.replace("startDateTime", "endDateTime")
    assert served.get("bundles")["items"] == []


def test_an_end_that_has_passed_may_stay_but_not_change(served):
    spec = a_bundle(a_job_entry("run"), endDateTime=PAST)
    served.store.write(lambda tx: resources.create(tx, BUNDLE, spec))
    assert apply(served, endDateTime=PAST).status_code == 200
    assert apply(served, endDateTime="2001-01-01T01:00:00+01:00", priority=1).status_code == 200
    assert apply(served, endDateTime=rfc3339(1e9)).status_code == 422
    assert apply(served, endDateTime=END).status_code == 200


def test_an_extension_alone_retries_nothing(served):
    def patch(seconds, manager=EXTEND_MANAGER, **spec):
        body = {"spec": {"jobs": [{"jobName": "run", "timeLimitSeconds": seconds}], **spec}}
        served.patch("bundles/ch-1", body, "strategic-merge-patch+json", fieldManager=manager).raise_for_status()
        return history_generation()

    def history_generation():
        with served.store.read() as tx:
            return resources.get(tx, BUNDLE).history_generation

    apply(served, {"timeLimitSeconds": 60}).raise_for_status()
    assert [patch(70), patch(80), patch(90, "rmctl-verbs"), patch(95), patch(99, priority=1)] == [1, 1, 4, 4, 6]
    assert [patch(99, "rmctl-verbs", priority=2), patch(100)] == [7, 7]
    apply(served, {"timeLimitSeconds": 120}).raise_for_status()
    assert history_generation() == 9


def test_an_extension_does_not_revive_a_bundle_that_is_being_deleted(served):
    spec = a_bundle(a_job_entry("run", timeLimitSeconds=60))
    created = served.store.write(lambda tx: resources.create(tx, BUNDLE, spec, finalizers=("rmctl/jobs",)))
    served.store.write(lambda tx: resources.request_deletion(tx, created))
    body = {"spec": {"jobs": [{"jobName": "run", "timeLimitSeconds": 70}]}}
    response = served.patch("bundles/ch-1", body, "strategic-merge-patch+json", fieldManager=EXTEND_MANAGER)
    assert response.status_code == 409


def test_an_end_after_the_bundles_end_gets_a_warning(served):
    later = apply(served, {"endDateTime": END}, endDateTime=START)
    assert "spec.jobs[0].endDateTime: is later" in later.headers["Warning"]
    assert "Warning" not in apply(served, {"endDateTime": START}, endDateTime=END).headers


def test_a_restart_after_the_end_is_refused(served):
    def restart(**spec):
        return served.patch("bundles/ch-1", {"spec": {"restartedAt": START, **spec}}, fieldManager="rmctl-verbs")

    served.store.write(lambda tx: resources.create(tx, BUNDLE, a_bundle(a_job_entry("run"), endDateTime=PAST)))
    refused = restart()
    assert refused.status_code == 409
    assert f"reached its endDateTime, {PAST}" in refused.text
    assert "rmctl edit bundle/ch-1" in refused.text
    assert restart(endDateTime=END).status_code == 200


def test_a_bundle_shows_its_end_and_its_protection(served):
    apply(served, endDateTime=START)
    until = int(time.time()) + 3600
    served.patch("bundles/ch-1", {"metadata": {"annotations": {PROTECTED_UNTIL: rfc3339(until)}}}).raise_for_status()
    with served.store.read() as tx:
        bundle = resources.get(tx, BUNDLE)
    during, after = ({fact[0]: fact[1] for fact in BundlePresenter(bundle, now).facts()} for now in (until - 1, until))
    assert (during["End"], during["Protected"], after.get("Protected")) == (START, f"until {rfc3339(until)}", None)
    assert f"protected until {rfc3339(until)}" in str(served.get("bundles/ch-1/why"))
