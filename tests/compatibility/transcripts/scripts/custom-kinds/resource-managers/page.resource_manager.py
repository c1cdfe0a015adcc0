"""Publishes each version of a page once it has been approved."""

from rmctl import Spec, Status, condition_false, condition_true, resource_manager


class PageSpec(Spec):
    text: str


class PageStatus(Status):
    length: int = 0


@resource_manager("page", spec=PageSpec, status=PageStatus)
def reconcile(ctx, resource):
    if resource.deleting:
        return ctx.settled(finalizers=[])
    key = f"publish:{resource.metadata.generation}"
    run = ctx.workflows.ensure(key=key, workflow="publish", input={"text": resource.spec.text})
    if not run.succeeded:
        return ctx.settled(conditions=[condition_false("Ready", run.state.title(), run.error)])
    status = PageStatus(length=len(resource.spec.text))
    return ctx.settled(status, conditions=[condition_true("Ready", "Published")], finalizers=["example/published"])
