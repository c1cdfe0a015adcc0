"""`rmctl apply --prune` against a real API and store."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from rmctl.cli.main import main
from rmctl.resources.kinds.job import JobStatus
from rmctl.resources.labels import uses_label
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from tests.support.builders import a_bundle, a_job_entry, a_job_spec
from tests.support.cli_runs import CliResult
from tests.support.http_serving import API, TOKEN, ApiServer, a_document, serving

SHOP = {"app": "shop"}
PRUNE = ("apply", "--prune", "-l", "app=shop")
Run = Callable[..., CliResult]


def bundle(name: str, *entries: dict[str, Any], **metadata: Any) -> dict[str, Any]:
    return a_document("bundle", name, a_bundle(*entries), **{"labels": SHOP, **metadata})


def template(name: str) -> dict[str, Any]:
    return a_document("template", name, {"command": ["true"]}, labels=SHOP)


@pytest.fixture
def served() -> Iterator[ApiServer]:
    """The bundles `web` and `old` have been applied with the label app=shop."""
    with serving() as server:
        server.put_pool()
        assert server.apply(bundle("web"), bundle("old")).is_success
        yield server


@pytest.fixture
def run(served: ApiServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Run a command, with its documents in `in.json`."""
    monkeypatch.setenv("RMCTL_TOKEN", TOKEN)
    monkeypatch.setenv("RMCTL_CONFIG", str(tmp_path / "none.toml"))
    monkeypatch.chdir(tmp_path)

    def run_with(documents: list[dict[str, Any]], *args: str) -> CliResult:
        Path("in.json").write_text(json.dumps({"kind": "List", "items": documents}), encoding="utf-8")
        code = main(["--server", f"http://127.0.0.1:{served.port}", *args, "-f", "in.json"])
        return CliResult(code, *capsys.readouterr())

    return run_with


def live(served: ApiServer, kind: str = "bundle") -> list[str]:
    with served.store.read() as tx:
        return [resource.name for resource in resources.list_all(tx, kind) if not resource.deleting]


def add_job(served: ApiServer, owner: str, phase: str, labels: dict[str, str] | None = None, **fields: Any) -> None:
    def create(tx: Tx) -> None:
        uid = resources.get(tx, Ref("bundle", owner, "default")).uid
        ref, spec = Ref("job", f"{owner}.primary.web", "default"), a_job_spec(bundle=owner, **fields)
        resources.create(tx, ref, spec, owner=uid, labels=labels or {}, status=JobStatus(phase=phase))

    served.store.write(create)


def test_omitted_resources_are_previewed_and_then_deleted_in_the_same_commit(served: ApiServer, run: Run) -> None:
    assert served.apply(template("unused")).is_success
    add_job(served, "old", "running")
    documents = [bundle("web"), bundle("new")]
    preview = run(documents, "diff", *PRUNE[1:])
    assert (preview.code, preview.err, live(served)) == (
        1,
        "bundle/old would be pruned\nstops: old/primary/web\ntemplate/unused would be pruned\n",
        ["old", "web"],
    )
    commits = served.store.writer.commits
    assert run(documents, *PRUNE).out.splitlines() == [
        "bundle/web unchanged",
        "bundle/new created",
        "bundle/old pruned",
        "stops: old/primary/web",
        "template/unused pruned",
    ]
    assert (served.store.writer.commits - commits, live(served), live(served, "template")) == (1, ["new", "web"], [])
    assert run(documents, *PRUNE).out == "bundle/web unchanged\nbundle/new unchanged\n"


@pytest.mark.parametrize(
    ("name", "target", "flags", "problem"),
    [
        ("old.yaml", None, (), "deploy/old.yaml: is blank"),
        ("old.yaml", "gone.yaml", (), "deploy/old.yaml: is a link to something that does not exist"),
        ("old", "gone", ("-R",), "deploy/old: is a link to something that does not exist"),
        ("old", "../linked", (), "deploy/old/old.json is in a subdirectory"),
    ],
)
def test_what_could_not_be_read_is_not_pruned(
    served: ApiServer, run: Run, name: str, target: str | None, flags: tuple[str, ...], problem: str
) -> None:
    write_directories()
    if target is None:
        Path("deploy", name).touch()
    else:
        Path("deploy", name).symlink_to(target)
    for verb in ("apply", "diff", "plan"):
        result = run([bundle("new")], verb, *PRUNE[1:], *flags, "-f", "deploy")
        assert result.code == 2
        assert problem in result.err
    assert live(served) == ["old", "web"]


def write_directories() -> None:
    for path, document in (("deploy/web.json", bundle("web")), ("linked/old.json", bundle("old"))):
        Path(path).parent.mkdir()
        Path(path).write_text(json.dumps(document), encoding="utf-8")


def test_a_linked_directory_is_applied_and_a_commented_out_manifest_is_pruned(served: ApiServer, run: Run) -> None:
    write_directories()
    Path("deploy/old").symlink_to("../linked")
    for arguments in (("-R",), ("-f", "deploy/old")):
        assert "bundle/old unchanged" in run([bundle("new")], *PRUNE, "-f", "deploy", *arguments).out
    Path("linked/old.json").unlink()
    Path("linked/settings.yaml").write_text("listen: 80", encoding="utf-8")
    Path("deploy/old.yaml").touch()
    assert run([bundle("new")], "apply", "-f", "deploy").code == 0
    Path("deploy/old.yaml").write_text("# kind: bundle", encoding="utf-8")
    assert "bundle/old pruned" in run([bundle("new")], *PRUNE, "-f", "deploy").out


def test_only_what_was_applied_with_the_label_in_this_project_is_pruned(served: ApiServer, run: Run) -> None:
    others = [bundle("elsewhere", project="lab"), bundle("blog", labels={"app": "blog"}), bundle("labeled", labels={})]
    assert served.apply(*others, bundle("released"), a_document("pool", "spare", labels=SHOP)).is_success
    assert served.apply(bundle("foreign"), fieldManager="terraform").is_success
    assert served.client.post(f"{API}/bundles?fieldManager=rmctl", json=bundle("run-1")).is_success
    assert served.patch("bundles/labeled", {"metadata": {"labels": SHOP}}).is_success
    assert served.patch("bundles/released", {"metadata": {"labels": {"app": None}}}).is_success
    add_job(served, "web", "running", SHOP)
    assert run([bundle("web")], *PRUNE).out == "bundle/web unchanged\nbundle/old pruned\n"
    assert live(served) == ["blog", "foreign", "labeled", "released", "run-1", "web", "elsewhere"]
    assert (live(served, "pool"), live(served, "job")) == (["local", "spare"], ["web.primary.web"])


@pytest.mark.parametrize(("phase", "flags"), [("running", []), ("pending", ["--delete-volumes"])])
def test_a_prune_names_the_scoped_volumes_that_it_retires(
    served: ApiServer, run: Run, phase: str, flags: list[str]
) -> None:
    add_job(served, "old", phase, image="db:1", container={"volumes": {"/data": "data"}})
    assert run([bundle("web")], *PRUNE, *flags).out.endswith("data in volume data of old/primary/web\n")
    assert live(served) == ["web"]


def test_a_resource_is_kept_while_a_remaining_one_uses_it(served: ApiServer, run: Run) -> None:
    """`web` uses the address of `db`, which uses a template. Only the pruned `old` uses the other template."""
    web = bundle("web", a_job_entry(env={"DB": "${job.db/web.address}"}))
    users = [bundle("db", a_job_entry(template="pg")), bundle("old", a_job_entry(template="legacy")), web]
    assert served.apply(template("pg"), template("legacy"), *users).is_success
    assert run([web], *PRUNE).out.splitlines()[1:] == [
        "bundle/db kept: still used by bundle/web",
        "bundle/old pruned",
        "template/legacy pruned",
        "template/pg kept: still used by bundle/db",
    ]


def test_a_replaced_template_is_kept_until_no_job_has_it(served: ApiServer, run: Run) -> None:
    before = [bundle("web", a_job_entry(template="a")), bundle("old", a_job_entry(template="b"))]
    assert served.apply(template("a"), template("b"), *before).is_success
    add_job(served, "web", "running", {"rmctl/template": "a"})
    after = [template("c"), *(bundle(name, a_job_entry(template="c")) for name in ("web", "old"))]
    previewed = json.loads(run(after, "diff", *PRUNE[1:], "-o", "json").out)["pruned"]
    pruned = json.loads(run(after, *PRUNE, "-o", "json").out)["pruned"]
    assert [(item["name"], item["outcome"]) for item in pruned] == [("a", "kept"), ("b", "pruned")]
    assert previewed == pruned


def test_a_refused_input_changes_nothing(served: ApiServer, run: Run) -> None:
    Path("empty.yaml").write_text("# the generator has failed\n", encoding="utf-8")
    Path("compose.yaml").write_text("services: {web: {image: web}}\n", encoding="utf-8")
    new = [bundle("new")]
    cases = [
        (new, ("apply", "--prune"), "--prune requires -l SELECTOR"),
        (new, ("apply", "-l", "app=shop"), "-l requires --prune"),
        (new, ("apply", "--prune", "-l", "app!=blog"), "also matches resources without labels"),
        (new, ("apply", "--prune", "-l", "app in ("), 'selector "app in (": column'),
        (new, (*PRUNE, "--wait", "--undo-on-failure"), "--prune and --undo-on-failure cannot be combined"),
        (new, (*PRUNE, "--dry-run=client"), "--prune and --dry-run=client cannot be combined"),
        (new, ("plan", *PRUNE[1:], "--offline"), "--prune and --offline cannot be combined"),
        ([], PRUNE, "in.json has no documents"),
        (new, (*PRUNE, "-f", "empty.yaml"), "empty.yaml has no documents"),
        (new, (*PRUNE, "-f", "compose.yaml", "--name", "c"), "--prune does not support compose files"),
        ([a_document("pool", "big", labels=SHOP)], PRUNE, "no document belongs to a project"),
        ([*new, bundle("blog", labels={})], PRUNE, 'bundle/blog does not match the prune selector "app=shop"'),
        ([*new, bundle("web", project="lab")], PRUNE, "works within one project, but got default, lab"),
        ([bundle("web", project="default")], (*PRUNE, "-n", "lab"), "works within one project"),
        ([*new, bundle("web", a_job_entry(count=-1))], PRUNE, "count"),
    ]
    for documents, args, message in cases:
        result = run(documents, *args)
        assert (result.code, message in result.err, live(served)) == (2, True, ["old", "web"]), (args, result.err)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"prune": {"selector": "app=shop", "deleteVolumes": "no"}}, "prune: expected {"),
        ({"prune": {"selector": "app=shop"}, "undoOnFailure": {"timeoutSeconds": 5}}, "prune and undoOnFailure"),
    ],
)
def test_the_api_rejects_an_invalid_field(served: ApiServer, fields: dict[str, Any], message: str) -> None:
    response = served.apply(bundle("web"), **fields)
    assert (response.status_code, response.json()["message"].startswith(message)) == (400, True)


def routed(name: str, host: str = "shop.test") -> dict[str, Any]:
    return bundle(name, a_job_entry(requirements={"requiredHostPorts": ["8101/tcp"]}, routes=[{"host": host}]))


def test_a_bundle_is_renamed_together_with_its_route(served: ApiServer, run: Run) -> None:
    assert served.apply(routed("old")).is_success
    assert "is already used by bundle/old" in run([routed("new")], "apply").err
    assert "bundle/old would be pruned" in run([routed("new")], "plan", *PRUNE[1:]).out
    assert run([routed("new")], *PRUNE).code == 0
    assert live(served) == ["new"]


def test_a_bundle_that_is_kept_keeps_its_route(served: ApiServer, run: Run) -> None:
    assert served.apply(routed("old")).is_success
    add_job(served, "web", "running", {uses_label("old"): "true"})
    result = run([bundle("web"), routed("new")], *PRUNE)
    assert '"shop.test" is already used by bundle/old, which is not pruned yet' in result.err
    assert live(served) == ["old", "web"]
