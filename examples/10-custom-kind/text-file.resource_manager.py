"""A custom kind that keeps a file's content equal to its spec, and restores it if the file is edited or deleted."""

from pathlib import Path

from rmctl import Context, Resource, Result, Spec, Status, condition_true, resource_manager


class TextFileSpec(Spec):
    path: str
    text: str


@resource_manager("text-file", spec=TextFileSpec, watch=lambda resource: [resource.spec.path])
def reconcile(ctx: Context, resource: Resource[TextFileSpec, Status]) -> Result:
    file, content = Path(resource.spec.path), resource.spec.text.encode()
    if not file.is_file() or file.read_bytes() != content:
        file.write_bytes(content)
    return ctx.settled(conditions=[condition_true("Ready", "Written", f"is written to {file}")])
