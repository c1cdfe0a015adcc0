"""The agent's in-memory index of instances, by ID and by job directory."""

from __future__ import annotations

from rmctl.agent.jobs.instance import JobInstance
from rmctl.agent.start_request import StartRequest


class InstanceTable:
    """The instances on this node. Must only be modified from the event loop.

    A job's directory and volumes are named after the job, and names can be reused, so the instances record which job
    owns that data. The latest instance is retained until its job's data has been removed.
    """

    def __init__(self) -> None:
        self._by_id: dict[str, JobInstance] = {}
        self._by_directory: dict[str, dict[str, JobInstance]] = {}

    def add(self, instance: JobInstance) -> None:
        self._by_id[instance.request.instance] = instance
        self._by_directory.setdefault(instance.request.directory_name, {})[instance.request.instance] = instance

    def remove(self, instance: JobInstance) -> None:
        """Remove an instance. Idempotent."""
        request = instance.request
        if self._by_id.get(request.instance) is instance:
            del self._by_id[request.instance], self._by_directory[request.directory_name][request.instance]
            if not self._by_directory[request.directory_name]:
                del self._by_directory[request.directory_name]

    def find(self, instance_id: str) -> JobInstance | None:
        return self._by_id.get(instance_id)

    def list_all(self) -> tuple[JobInstance, ...]:
        return tuple(self._by_id.values())

    def list_directories(self) -> tuple[str, ...]:
        return tuple(self._by_directory)

    def in_directory(self, name: str) -> tuple[JobInstance, ...]:
        return tuple(self._by_directory.get(name, {}).values())

    def owners(self, name: str) -> set[str]:
        """Return the UIDs of the jobs that own data in a directory."""
        return {instance.owner for instance in self.in_directory(name)} - {""}

    def predecessors(self, request: StartRequest) -> set[str]:
        """Return the UIDs of deleted jobs whose data the requested job would inherit.

        The set is empty once the job has run on this node, because it then owns the data.
        """
        has_run = any(
            instance.request.job_uid == request.job_uid for instance in self.in_directory(request.directory_name)
        )
        return set() if has_run else self.owners(request.directory_name)
