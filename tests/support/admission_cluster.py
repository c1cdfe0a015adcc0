"""The cluster state and the specs that admission checks are tested with."""

from __future__ import annotations

from dataclasses import dataclass, field

from rmctl.resources.registry import BY_NAME


@dataclass(frozen=True)
class FakeCluster:
    """A fake of the cluster state that admission consults."""

    pool_documents: dict = field(default_factory=lambda: {"local": {"tiers": [{"name": "own"}]}})
    templates: dict = field(default_factory=dict)
    bundles: dict = field(default_factory=dict)
    secrets: frozenset = frozenset()
    stopped: tuple = ()
    named: tuple = ()
    before: object = None
    experiments: tuple = ("nodeServices",)

    def pool(self, name):
        return self.pool_documents.get(name)

    def pools(self):
        return self.pool_documents

    def template(self, project, name):
        return self.templates.get((project, name))

    def template_names(self):
        return [name for _, name in self.templates]

    def bundle(self, project, name):
        return self.bundles.get((project, name))

    def secret(self, project, name, key):
        return (project, name, key) in self.secrets

    def criteria(self):
        return self.named

    def providers(self):
        return ()

    def stored(self, ref):
        return self.before

    def experiment(self, name):
        return name in self.experiments

    def fenced_jobs(self, pool):
        return self.stopped if pool == "local" else ()


def spec_of(kind, document):
    return BY_NAME[kind].spec.model_validate(document)


def an_entry(**fields):
    """Return a job entry with all required fields."""
    return {
        "jobName": "encode",
        "command": ["true"],
        "requirements": {"requiredCapacity": 1, "onRuntimeFailure": "drop"},
        **fields,
    }
