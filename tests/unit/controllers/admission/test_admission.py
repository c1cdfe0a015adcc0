"""Admission checks that involve other resources."""

from dataclasses import dataclass, replace

import pytest

from rmctl.api.http.write_rules.hooks import admit
from rmctl.controllers.admission.expanded_jobs import expected_jobs
from rmctl.resources.names import Ref
from rmctl.resources.validation import Invalid
from tests.support.admission_cluster import FakeCluster, an_entry, spec_of

NOTHING_ELSE = FakeCluster()


def problems(kind, document, known=NOTHING_ELSE):
    """Return the admission errors as (path, message) pairs."""
    with pytest.raises(Invalid) as raised:
        admit(Ref(kind, "x", "default"), spec_of(kind, document), known)
    return [(error.path, error.message) for error in raised.value.errors]


def test_a_complete_bundle_is_admitted():
    admit(Ref("bundle", "x", "default"), spec_of("bundle", {"pool": "local", "jobs": [an_entry()]}), NOTHING_ELSE)


def a_spare_pool(**fields):
    shape = {"instanceType": "m5.large", "region": "eu-central-1"}
    return {"pool": "x", "targetCount": 2, "shape": shape, **fields}


def an_elastic_pool(*types, region="eu-central-1"):
    """Return a cluster with an elastic pool and one template."""
    shapes = [{"instanceType": name, "totalCapacity": 2, "totalCores": 2} for name in types]
    tier = {"name": "spot", "kind": "aws", "scaleOut": "elastic", "candidateInstanceTypes": shapes, "region": region}
    return FakeCluster(
        {"x": {"tiers": [{"name": "own", "kind": "aws", "scaleOut": "fixed"}, tier]}}, {("tv", "encode"): {}}
    )


def test_a_spare_pool_may_reference_templates_in_any_project():
    document = a_spare_pool(warmFor=["encode"], reservedFor=["encode"], exclusive=True)
    admit(Ref("spare-pool", "x"), spec_of("spare-pool", document), an_elastic_pool("m5.xlarge", "m5.large"))


@pytest.mark.req("F36")
def test_the_pool_of_a_spare_pool_must_exist():
    assert problems("spare-pool", a_spare_pool()) == [("spec.pool", 'pool "x" not found')]


@pytest.mark.req("F215")
def test_a_spare_pool_must_be_named_after_its_pool():
    errors = problems("spare-pool", a_spare_pool(pool="local"))
    assert errors == [("spec.pool", 'must be "x", the name of the spare-pool')]


@pytest.mark.req("FA37")
def test_the_spare_shape_must_match_the_first_elastic_tier():
    where = "tier spot, the first elastic tier in pool x"
    assert problems("spare-pool", a_spare_pool(), an_elastic_pool("m5.xlarge", region="us-east-1")) == [
        ("spec.shape.instanceType", f'"m5.large" is not an instance type of {where}: m5.xlarge'),
        ("spec.shape.region", f'"eu-central-1" is not the region of {where}: us-east-1'),
    ]


def test_templates_of_a_spare_pool_must_exist():
    document = a_spare_pool(warmFor=["encode", "encod"], reservedFor=["web"])
    assert problems("spare-pool", document, an_elastic_pool("m5.large")) == [
        ("spec.warmFor[1]", 'template "encod" not found (did you mean encode?)'),
        ("spec.reservedFor[0]", 'template "web" not found'),
    ]


def test_a_spare_pool_adds_no_errors_if_its_pool_is_invalid():
    admit(Ref("spare-pool", "x"), spec_of("spare-pool", a_spare_pool()), FakeCluster({"x": {"tiers": 7}}))


@pytest.mark.req("F350", "F348")
def test_pools_must_exist():
    document = {"pool": "locl", "resiliencePolicy": {"pool": "x"}, "jobs": [an_entry()]}
    assert problems("bundle", document) == [
        ("spec.pool", 'pool "locl" not found (did you mean local?)'),
        ("spec.resiliencePolicy.pool", 'pool "x" not found'),
    ]


def test_secrets_must_exist():
    entry = an_entry(secretEnv={"A": {"secret": "api", "key": "token"}, "B": {"secret": "api", "key": "pin"}})
    known = FakeCluster(secrets=frozenset({("default", "api", "token")}))
    assert problems("bundle", {"pool": "local", "jobs": [entry]}, known) == [
        ("spec.jobs[0].secretEnv.B", "secret not found: api has no key pin"),
    ]


def test_referenced_parameters_must_exist():
    command = ["serve", "${param.rate}", "${param.port}", "$${param.x}"]
    entry = an_entry(command=command, backupParameterOverrides={"port": 1})
    document = {"pool": "local", "resiliencePolicy": {}, "jobs": [entry]}
    missing = [
        ("spec.jobs[0].command[1]", 'parameter "rate" is not defined'),
        ("spec.jobs[0].command[2]", 'parameter "port" is not defined'),
    ]
    assert problems("bundle", document) == missing
    assert problems(
        "bundle", document, FakeCluster(templates={("default", "encode"): {"parameters": {"rate": 1}}})
    ) == [missing[1]]


def test_a_stored_bundle_may_keep_its_dangling_parameter_references():
    stored = spec_of("bundle", {"pool": "local", "jobs": [an_entry(command=["serve", "${param.rate}"])]})
    changed = stored.model_copy(update={"priority": 5})
    admit(Ref("bundle", "x", "default"), changed, FakeCluster(before=stored))


def test_a_required_field_must_come_from_the_entry_or_its_template():
    entry = {"jobName": "encode", "requirements": {}}
    assert sorted(problems("bundle", {"pool": "local", "jobs": [entry]})) == [
        ("spec.jobs[0].command", 'required (not provided by template "encode", which does not exist)'),
    ]


def test_a_template_with_the_jobs_name_supplies_missing_fields():
    template = {key: value for key, value in an_entry().items() if key != "jobName"}
    known = FakeCluster(templates={("default", "encode"): {**template, "images": ["x"]}})
    bundle = spec_of("bundle", {"pool": "local", "jobs": [{"jobName": "encode"}]})
    admit(Ref("bundle", "x", "default"), bundle, known)
    assert [job.key.display_name for job in expected_jobs(Ref("bundle", "x", "default"), bundle, known)] == [
        "x/primary/encode"
    ]


def test_a_template_in_another_project_is_ignored():
    template = {key: value for key, value in an_entry().items() if key != "jobName"}
    known = FakeCluster(templates={("other", "encode"): template})
    assert problems("bundle", {"pool": "local", "jobs": [{"jobName": "encode"}]}, known) == [
        ("spec.jobs[0].command", 'required (not provided by template "encode", which does not exist)')
    ]


def test_a_template_named_explicitly_must_exist():
    entry = an_entry(template="video")
    assert problems("bundle", {"pool": "local", "jobs": [entry]}) == [
        ("spec.jobs[0].template", 'template "video" not found')
    ]


def test_a_nodes_pool_and_tier_must_exist():
    assert problems("node", {"pool": "nowhere"}) == [("spec.pool", 'pool "nowhere" not found')]
    assert problems("node", {"pool": "local", "tier": "cloud"}) == [("spec.tier", 'pool "local" has no tier "cloud"')]
    admit(Ref("node", "x"), spec_of("node", {"pool": "local", "tier": "own"}), NOTHING_ELSE)


def test_a_spare_nodes_templates_must_exist_unless_already_referenced():
    known = FakeCluster(templates={("tv", "encode"): {}})
    document = {"pool": "local", "spare": {"warmFor": ["encode"], "reservedFor": ["nope"]}}
    errors = [("spec.spare.reservedFor[0]", 'template "nope" not found')]
    assert problems("node", document, known) == errors
    admit(Ref("node", "x"), spec_of("node", document), replace(known, before=spec_of("node", document)))
    plain = spec_of("node", {"pool": "local"})
    assert problems("node", document, replace(known, before=plain)) == errors


def test_on_disconnect_stop_requires_a_long_enough_lost_timeout():
    short_timeout = FakeCluster(pool_documents={"local": {"disconnect": {"silentSeconds": 4, "lostSeconds": 20.5}}})
    assert problems("bundle", {"pool": "local", "jobs": [an_entry(onDisconnect="stop")]}, short_timeout) == [
        (
            "spec.jobs[0].onDisconnect",
            "`stop` needs 20s before a node is declared lost, but pool local has lostSeconds 20.5",
        )
    ]
    for rule, known in (("hold", short_timeout), ("replace", short_timeout), ("stop", NOTHING_ELSE)):
        bundle = spec_of("bundle", {"pool": "local", "jobs": [an_entry(onDisconnect=rule)]})
        admit(Ref("bundle", "x", "default"), bundle, known)


def test_a_pools_lost_timeout_must_leave_time_for_on_disconnect_stop():
    short_timeout = {
        "tiers": [{"name": "own", "kind": "local-servers", "scaleOut": "fixed"}],
        "disconnect": {"silentSeconds": 4, "lostSeconds": 8},
    }
    with pytest.raises(Invalid) as raised:
        admit(Ref("pool", "local"), spec_of("pool", short_timeout), FakeCluster(stopped=("x/primary/encode",)))
    assert [(error.path, error.message) for error in raised.value.errors] == [
        (
            "spec.disconnect.lostSeconds",
            (
                "must be at least 21: x/primary/encode has onDisconnect `stop`, "
                "which needs 20s before a node is declared lost"
            ),
        )
    ]
    admit(Ref("pool", "local"), spec_of("pool", short_timeout), NOTHING_ELSE)
    long_timeout = {**short_timeout, "disconnect": {"silentSeconds": 4, "lostSeconds": 21}}
    admit(Ref("pool", "local"), spec_of("pool", long_timeout), FakeCluster(stopped=("x/primary/encode",)))


def test_a_ranking_may_use_only_criteria_that_the_server_provides():
    ranked = {"tiers": [{"name": "own", "kind": "local-servers", "scaleOut": "fixed"}]}
    ranked["ranking"] = {"levels": [["booted"], {"heat": 2}]}
    errors = problems("pool", ranked, FakeCluster(named=("booted", "packing")))
    assert errors == [("spec.ranking.levels[1]", '"heat" is not one of booted, packing')]
    admit(Ref("pool", "x"), spec_of("pool", ranked), FakeCluster(named=("booted", "heat")))
    admit(Ref("pool", "x"), spec_of("pool", ranked), NOTHING_ELSE)


def test_a_co_located_group_shares_the_per_node_limit_on_device_requests():
    def entry(name, device_count, other):
        needs = {"requiredCapacity": 1, "onRuntimeFailure": "drop"}
        needs["devices"] = [{"class": "gpu", "units": 1}] * device_count
        return an_entry(jobName=name, requirements=needs, coLocateWith=[other])

    group = {"pool": "local", "jobs": [entry("a", 5, "b"), entry("b", 4, "a")]}
    message = "the group requests 9 kinds of devices on one node; at most 8 are allowed"
    assert problems("bundle", group) == [("spec.jobs[0].coLocateWith", message)]
    group["jobs"][0] = entry("a", 4, "b")
    admit(Ref("bundle", "x", "default"), spec_of("bundle", group), NOTHING_ELSE)


@pytest.mark.parametrize("kind", ["drain", "interruption"])
def test_a_drain_or_interruption_must_be_named_after_an_existing_node(kind):
    assert problems(kind, {"node": "y"}) == [("spec.node", f'must be "x", the name of the {kind}')]
    assert problems(kind, {"node": "x"}) == [("spec.node", 'node "x" not found')]
    admit(Ref(kind, "x"), spec_of(kind, {"node": "x"}), FakeCluster(before=spec_of("node", {"pool": "local"})))


def test_run_time_requires_a_schedule_and_restart_always_conflicts_with_one():
    nightly = {"cron": "0 3 * * *"}
    timed = an_entry(command=["dump", "${run.time}"])
    always = an_entry(jobName="other", schedule=nightly, restartOn="always")
    document = {"pool": "local", "jobs": [timed, always]}
    assert problems("bundle", document) == [
        ("spec.jobs[0].command[1]", "${run.time} is only available in jobs with a schedule"),
        ("spec.jobs[1].restartOn", "`always` cannot be combined with a schedule, which restarts the job"),
    ]
    stored = spec_of("bundle", document)
    admit(Ref("bundle", "x", "default"), stored.model_copy(update={"priority": 5}), FakeCluster(before=stored))
    valid = {"pool": "local", "jobs": [{**timed, "schedule": nightly}]}
    admit(Ref("bundle", "x", "default"), spec_of("bundle", valid), NOTHING_ELSE)


def bundle_with_references(*texts, **fields):
    db = an_entry(jobName="db", requirements=REQUIREMENTS | {"requiredHostPorts": ["5432/tcp", "9187/tcp"]})
    return {"pool": "local", "jobs": [an_entry(jobName="web", command=["serve", *texts], **fields), db]}


REQUIREMENTS = {"requiredCapacity": 1, "onRuntimeFailure": "avoidSpare"}


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("${job.db.address}:${job.db.port} ${job.db.all}", None),
        ("${job.web.address}", None),
        ("${job.web-2.address}", None),
        ("${job.web.all}", '${job.web.all} has no value: job "web" has no requiredHostPorts'),
        ("${job.web.port}", '${job.web.port} has no value: job "web" has no requiredHostPorts'),
        ("${job.dbx.address}", 'job "dbx" not found (did you mean db?)'),
        ("${job.web-2.all}", 'job "web-2" not found (did you mean web?)'),
    ],
)
def test_a_reference_to_a_job_needs_that_job_and_its_port(text, problem):
    errors = problems("bundle", bundle_with_references(text, count=2)) if problem else []
    assert errors == ([("spec.jobs[0].command[1]", problem)] if problem else [])
    if not problem:
        assert (
            admit(Ref("bundle", "x", "default"), spec_of("bundle", bundle_with_references(text, count=2)), NOTHING_ELSE)
            == []
        )


def test_a_reference_to_a_missing_job_in_another_bundle_is_only_a_warning():
    spec = spec_of(
        "bundle", bundle_with_references("${job.shop/db.address}", "${job.shop/db.port}", "${job.shop/api-2.address}")
    )
    where, consequence = "spec.jobs[0].command", "the job will wait for the address of"
    assert admit(Ref("bundle", "x", "default"), spec, NOTHING_ELSE) == [
        f'{where}[1]: bundle "shop" does not exist yet; {consequence} shop/db',
        f'{where}[3]: bundle "shop" does not exist yet; {consequence} shop/api-2',
    ]
    shop = FakeCluster(bundles={("default", "shop"): {"jobs": [{"jobName": "api", "count": 2}]}})
    assert admit(Ref("bundle", "x", "default"), spec, shop) == [
        f"{where}[1]: job shop/db does not exist yet; {consequence} shop/db"
    ]


def a_service(**fields):
    job = {"command": ["ship"], "requirements": {"requiredCapacity": 1}}
    return {"pool": "local", "job": {**job, **fields.pop("job", {})}, **fields}


def test_a_node_service_job_is_checked_like_a_bundle_job():
    admit(Ref("node-service", "x"), spec_of("node-service", a_service()), NOTHING_ELSE)
    assert problems("node-service", a_service(pool="nope", tiers=["own"])) == [("spec.pool", 'pool "nope" not found')]
    assert problems("node-service", a_service(tiers=["own", "spot"])) == [("spec.tiers[1]", 'tier "spot" not found')]
    secret = {"secretEnv": {"KEY": {"secret": "s", "key": "k"}}}
    assert problems("node-service", a_service(job=secret)) == [
        ("spec.job.secretEnv.KEY", "secret not found: s has no key k")
    ]
    assert problems("node-service", a_service(job={"command": ["ship", "${param.x}"]})) == [
        ("spec.job.command[1]", 'parameter "x" is not defined')
    ]


@pytest.mark.parametrize("text", ["${job.site/web.address}", "${job.web.port} ${job.site/web.address}"])
def test_a_node_service_cannot_reference_job_addresses(text):
    message = "node services cannot reference job addresses"
    assert problems("node-service", a_service(job={"command": ["ship", text]})) == [("spec.job.command[1]", message)]
    assert problems("node-service", a_service(job={"env": {"TO": text}})) == [("spec.job.env.TO", message)]


@pytest.mark.req("F38")
def test_a_node_service_requires_the_experimental_flag():
    with pytest.raises(Invalid) as raised:
        admit(Ref("node-service", "x"), spec_of("node-service", a_service()), FakeCluster(experiments=()))
    assert [error.code for error in raised.value.errors] == ["experimentalNotEnabled"]


@dataclass(frozen=True)
class ClusterWithResource(FakeCluster):
    """A cluster that stores exactly one resource."""

    existing: tuple = ("bundle", "x", "default")

    def stored(self, ref):
        return object() if tuple(ref) == self.existing else None


def test_a_node_service_and_a_bundle_cannot_have_the_same_name():
    """Their jobs would be in the same project."""
    taken = "already in use by bundle/x in project default; their job names would collide"
    assert problems("node-service", a_service(), ClusterWithResource()) == [("metadata.name", taken)]
    taken = "already in use by node-service/x, whose jobs are also in project default"
    known = ClusterWithResource(existing=("node-service", "x", ""))
    assert problems("bundle", {"pool": "local", "jobs": [an_entry()]}, known) == [("metadata.name", taken)]


def test_the_secret_of_an_alert_must_exist():
    to = [{"mail": "ops@example.org"}, {"url": {"secret": "chta", "key": "hook"}}]
    assert problems("alert", {"to": to}) == [("spec.to[1].url", "secret not found: chta has no key hook")]
    known = FakeCluster(secrets=frozenset({("default", "chta", "hook")}))
    assert admit(Ref("alert", "x", "default"), spec_of("alert", {"to": to}), known) == []


def test_an_alert_on_an_unknown_condition_gets_a_warning():
    """This is not an error, because a custom kind may define the condition."""
    after = {"Unschedulabel": 10, "Stalled": 5, "RestartCeiling": 0, "Ωμέγα": 1}
    spec = spec_of("alert", {"to": [{"mail": "ops@example.org"}], "after": after})
    unknown = "no built-in kind has this condition or reason"
    assert admit(Ref("alert", "x", "default"), spec, NOTHING_ELSE) == [
        f"spec.after.Unschedulabel: {unknown} (did you mean Unschedulable?)",
        f"spec.after.Ωμέγα: {unknown}",
    ]


@pytest.mark.parametrize(
    ("kind", "spec"), [("bundle", {"jobs": [an_entry()]}), ("node-service", {"job": {"command": ["true"]}})]
)
def test_a_missing_default_pool_is_explained(kind, spec):
    with pytest.raises(Invalid) as raised:
        admit(Ref(kind, "x", "default"), spec_of(kind, spec), NOTHING_ELSE)
    assert [(str(error), error.hint) for error in raised.value.errors] == [
        (
            'spec.pool: not set, and the default pool "default" does not exist',
            "set spec.pool to one of local, or create the pool: rmctl init pool default | rmctl apply -f -",
        )
    ]


def test_members_can_be_referenced_if_the_stored_count_is_a_float():
    known = FakeCluster(bundles={("default", "shop"): {"jobs": [{"jobName": "db", "count": 2.0}]}})
    spec = spec_of("bundle", {"pool": "local", "jobs": [an_entry(command=["x", "${job.shop/db-2.address}"])]})
    assert admit(Ref("bundle", "x", "default"), spec, known) == []


def test_an_elastic_tier_without_a_machine_is_accepted_with_a_warning():
    shapes = [{"instanceType": "m5.large", "totalCapacity": 2, "totalCores": 2}]
    tier = {"name": "spot", "kind": "aws", "scaleOut": "elastic", "candidateInstanceTypes": shapes}
    assert admit(Ref("pool", "x"), spec_of("pool", {"tiers": [tier]}), NOTHING_ELSE) == [
        'spec.tiers[0].machine: not set, so tier "spot" launches no instances; set machine.image'
    ]
