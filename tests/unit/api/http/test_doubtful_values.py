"""Values that a release accepted, but that cannot work, are stored with a warning."""

from __future__ import annotations

import json

import pytest

from tests.fixtures.api_servers import shared_api_with_pool  # noqa: F401
from tests.support.builders import a_bundle, a_job_entry
from tests.support.http_serving import a_document

PEM = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"


def warnings(served, field, *documents):
    """Return the warnings about one field, without the field's path."""
    response = served.apply(*documents, dryRun=True)
    assert response.status_code == 200, response.text
    texts = [json.loads(header.removeprefix("299 - ")) for header in response.headers.get_list("Warning")]
    return [text.partition(f": {field}: ")[2] for text in texts if f": {field}: " in text]


@pytest.mark.parametrize(
    ("to", "problem"),
    [
        ("/mnt/nas:/backups", "contains a colon, so it cannot be mounted; for another host, use sftp:USER@HOST:PATH"),
        ("s3:https://s3.example", "names no bucket; expected s3:https://HOST/BUCKET"),
        ("s3:http://s3.example/", "names no bucket; expected s3:https://HOST/BUCKET"),
        ("s3:s3.example//", "names no bucket; expected s3:https://HOST/BUCKET"),
        ("/backups ", "ends with whitespace, which becomes part of the directory's name"),
        ("/backups\r", "ends with whitespace, which becomes part of the directory's name"),
        ("/backups\u00a0", "ends with whitespace, which becomes part of the directory's name"),
        ("s3:https://s3.example:9000/bucket", None),
        ("sftp:me@nas:/backups", None),
        ("/my backups", None),
    ],
)
def test_a_backup_location_that_will_not_work(served, to, problem):
    volume = a_document("volume", "shop/primary/pg_data", {"backup": {"to": to, "secret": "s"}})
    texts = [text for text in warnings(served, "spec.backup.to", volume) if "lost with the node" not in text]
    assert [text.partition('" ')[2] for text in texts] == ([problem] if problem else [])


@pytest.mark.parametrize(("value", "count"), [("/etc/ca.pem", 1), ("AAAA", 1), (PEM, 0), (None, 0)])
def test_an_authority_certificate_that_is_not_pem(served, value, count):
    edge = a_document("edge", "e", {"nodes": "", "acme": {"agreeToTerms": True, "caCertificate": value}})
    problem = "has no BEGIN CERTIFICATE line, so orders will fail; put the certificate itself here, not its path"
    assert warnings(served, "spec.acme.caCertificate", edge) == [problem] * count


@pytest.mark.parametrize(("value", "count"), [("rel", 1), ("~/work", 1), ("/work", 0)])
def test_a_relative_submit_directory(served, value, count):
    bundle = a_document(spec=a_bundle(a_job_entry(submitDir=value)))
    problem = f'"{value}" is not an absolute path, so the job cannot start in a personal project'
    assert warnings(served, "spec.jobs[0].submitDir", bundle) == [problem] * count


def test_a_used_volume_that_does_not_exist(served):
    job = a_job_entry(image="postgres:17", container={"volumes": {"/data": "pg_data"}})
    bundle = a_document(spec=a_bundle(job, volumes=[{"name": "pg_data", "use": "nope"}]))
    assert warnings(served, "spec.volumes[0].use", bundle) == [
        'volume "nope" does not exist yet; the jobs that mount it will wait for it'
    ]
    assert warnings(served, "spec.volumes[0].use", bundle, a_document("volume", "nope", {})) == []
