"""An owner that is ready once its page is."""

from rmctl import Spec, Status, resource_manager


class MemoSpec(Spec):
    text: str


class MemoStatus(Status):
    note: str = ""


@resource_manager("memo", spec=MemoSpec, status=MemoStatus, derive_ready=True)
def reconcile(ctx, memo):
    ctx.own("page", memo.key, {"text": memo.spec.text})
    return ctx.settled(status=MemoStatus(note=memo.spec.text))
