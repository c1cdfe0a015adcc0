"""The status of data that a job has outside its named volumes."""

from __future__ import annotations

from rmctl.resources.model import Frozen


class UndeclaredData(Frozen):
    """Data outside the job's named volumes that ties it to a node."""

    node: str
    """The node that has reported the data."""
    directories: tuple[str, ...] = ()
    """The job's writable host directories on the node's own disks. The job waits for the node if that is lost."""
    paths: tuple[str, ...] = ()
    """The `VOLUME` paths that have files, and the mounted files that the job has changed. They move like volumes, but
    the job starts without them if the node is lost."""

    def describe(self) -> str:
        """Return a noun phrase that follows "its"."""
        if not self.directories:
            return f"data in {', '.join(self.paths)}"
        noun = "directory" if len(self.directories) == 1 else "directories"
        return f"host {noun} {', '.join(self.directories)}"

    def describe_pin(self) -> str:
        return f"pinned to {self.node} by its {self.describe()}"
