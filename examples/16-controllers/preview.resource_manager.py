"""Runs a container for each open pull request of a repository on GitHub or Gitea."""

import json
from typing import Any
from urllib.request import Request, urlopen

from pydantic import Field, TypeAdapter

from rmctl import Context, Resource, Result, Spec, Status, condition_false, resource_manager


class PreviewSpec(Spec):
    url: str = Field(pattern="^https?://")  # the repository in the forge's API
    secret: str  # its key "token" can read the pull requests
    image: str = Field(min_length=1)
    job: dict[str, Any] = {}  # the entry's other fields. {number}, {sha} and {hostPort} are replaced, also in the image
    first_port: int = Field(20_000, ge=1024, le=55_536)  # {hostPort} is this plus the number's last four digits
    pool: str = "default"
    limit: int = Field(5, ge=1, le=200)


@resource_manager("preview", spec=PreviewSpec, every=60)
def reconcile(ctx: Context, preview: Resource[PreviewSpec, Status]) -> Result:
    spec = preview.spec
    entry: dict[str, Any] = {"jobName": "preview", **spec.job, "image": spec.image}
    template = ctx.get("template", entry.get("template") or entry["jobName"])
    if json.dumps(spec.secret) in json.dumps([entry, template and template.spec]):
        raise ValueError(f'the job runs unreviewed code, so neither it nor its template may name "{spec.secret}"')
    if not (token := ctx.secret(spec.secret, "token")):
        return ctx.settled(conditions=[condition_false("Ready", "NoToken", f"needs the token in secret {spec.secret}")])
    heads = list_heads(spec.url, token)  # an exception writes nothing, so a failure cannot delete a preview
    running = {int(each.name.rpartition("-")[2]) for each in ctx.list("bundle", {"preview": "true"}) if each.owned}
    if running - heads.keys() and heads != list_heads(spec.url, token):  # an item can slip between two pages
        return ctx.requeue_after(5)
    numbers = sorted(heads, key=lambda number: (number not in running, number))
    for number in numbers[: spec.limit]:
        text = json.dumps(entry).replace("{number}", str(number)).replace("{sha}", heads[number])
        job = json.loads(text.replace("{hostPort}", str(spec.first_port + number % 10_000)))
        ctx.own("bundle", f"{preview.key}-{number}", {"pool": spec.pool, "jobs": [job]}, labels={"preview": "true"})
    if waiting := numbers[spec.limit :]:
        ctx.event("LimitReached", f"pull requests {waiting} have no preview, because the limit is {spec.limit}")
    ctx.prune("bundle")
    return ctx.settled()


def list_heads(url: str, token: str) -> dict[int, str]:
    """Return the commits of the open pull requests from the repository's own branches, by number."""
    heads: dict[int, str] = {}
    for page in range(1, 101):
        request = Request(f"{url}/pulls?state=open&per_page=100&page={page}")
        request.add_unredirected_header("Authorization", f"Bearer {token}")
        with urlopen(request, timeout=10) as response:
            pulls = TypeAdapter(list[Any]).validate_json(response.read())
        if not pulls:
            return heads
        for pull in pulls:
            is_branch = not (head := pull["head"])["ref"].startswith("refs/")  # Gitea's readers can push to refs/for/
            if is_branch and head["repo"] and head["repo"]["id"] == pull["base"]["repo"]["id"]:
                heads[int(pull["number"])] = bytes.fromhex(head["sha"]).hex()
    raise ValueError("the list of pull requests has not ended after 100 pages")
