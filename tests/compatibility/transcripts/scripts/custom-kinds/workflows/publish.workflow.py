"""Builds a page, waits for approval and pushes it, and logs each step to ~/steps."""

from pathlib import Path

from rmctl import workflow


def log(line):
    with (Path.home() / "steps").open("a") as steps:
        print(line, file=steps)


@workflow("publish")
def publish(ctx, params):
    ctx.step("build", lambda: log(f"built {params['text']}"))
    approver = ctx.checkpoint("approval")
    ctx.step("push", lambda: log(f"pushed for {approver}"))
    return {"approver": approver}
