"""A page URL accepts a resource's display name as well as its stored name."""

from __future__ import annotations

from collections.abc import Iterator
from urllib.parse import quote

import httpx2
import pytest

from rmctl.api.http.pages.display_names import canonical_page_path
from rmctl.resources.names import to_wire_name
from tests.support.page_scene import HOSTILE, HOSTILE_JOB, LONG, Scene, a_scene

SITE_12 = to_wire_name("acme/site#12")


@pytest.fixture(scope="module")
def scene() -> Iterator[Scene]:
    with a_scene(45, 45) as scene:
        yield scene


@pytest.mark.parametrize(
    ("path", "canonical"),
    [
        ("/ui/job/hello/primary/web", "/ui/job/hello.primary.web"),
        ("/ui/job/hello%2Fprimary%2Fweb/log", "/ui/job/hello.primary.web/log"),
        ("/ui/job/hello/backup/log/log/text", "/ui/job/hello.backup.log/log/text"),
        ("/ui/job/hello/primary/restart", "/ui/job/hello.primary.restart"),
        ("/ui/volume/shop/primary/pg_data", "/ui/volume/shop.primary.pg_data"),
        ("/ui/volume/shop/pg_data/restore", "/ui/volume/shop.primary.pg_data/restore"),
        ("/ui/volume/shop/backup/restore", "/ui/volume/shop.backup.restore"),
        ("/ui/volume/shop/primary/db/backup/back-up", "/ui/volume/shop.primary.db.backup/back-up"),
        ("/ui/volume/shop%2Frestore", "/ui/volume/shop.primary.restore"),
        ("/ui/pull-request/acme/site%2312", f"/ui/pull-request/{SITE_12}"),
        ("/ui/pull-request/acme%2Fsite%2312/pause", f"/ui/pull-request/{SITE_12}/pause"),
        ("/ui/note/acme%2Fpause", f"/ui/note/{to_wire_name('acme/pause')}"),
    ],
)
def test_a_display_name_is_replaced_by_the_stored_name(path, canonical):
    assert (canonical_page_path(path), canonical_page_path(canonical)) == (canonical, canonical)


@pytest.mark.parametrize(
    "path",
    [
        "/ui/jobs",
        "/ui/note/pause",
        "/ui/note/first/",
        "/ui/job/hello/tertiary/web",
        "/ui/node/node-a/drain",
        "/ui/volume/shared/restore",
        "/ui/runs/469a61f0/approve",
        "/ui/server/pause",
        "/ui/static/a/b.css",
        "/apis/rmctl/v1/jobs/hello/primary/web",
    ],
)
def test_other_paths_are_unchanged(path):
    assert canonical_page_path(path) == path


@pytest.mark.parametrize(
    ("path", "name"),
    [(f"/{HOSTILE_JOB}?project=blue", str(HOSTILE_JOB)), (f"/note/{quote(HOSTILE)}", f"note/{HOSTILE}")],
    ids=["job", "custom kind"],
)
def test_the_page_opens_under_the_name_in_its_heading(scene, path, name):
    assert scene.served.client.get(f"/ui{path}").raise_for_status().json()["name"] == name


def test_a_read_only_session_can_use_a_display_name_but_still_cannot_act(scene):
    job = f"{scene.home}/job/{LONG}/primary/encode"
    with httpx2.Client(follow_redirects=True, trust_env=False) as browser:
        anonymous = browser.get(f"{job}?project=blue")
        browser.get(scene.login())
        page, action = (browser.get(f"{job}{suffix}?project=blue") for suffix in ("", "/restart"))
    assert [response.status_code for response in (anonymous, page, action)] == [401, 200, 403]
