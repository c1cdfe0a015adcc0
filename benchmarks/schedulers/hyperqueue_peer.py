"""Runs `true` tasks on HyperQueue's embedded server, without a journal or output files.

This program runs in the peers' Python, so it cannot import rmctl. It builds the job before the measurement starts.
"""

from __future__ import annotations

import sys


def main(tasks: int, slots: int) -> None:
    from hyperqueue import Job, LocalCluster
    from hyperqueue.cluster import WorkerConfig

    def job_of(count: int) -> Job:
        job = Job()
        for _ in range(count):
            job.program(["/bin/true"], stdout=None, stderr=None)
        return job

    with LocalCluster(worker_config=WorkerConfig(cores=slots)) as cluster:
        client, job = cluster.client(), job_of(tasks)
        client.wait_for_jobs([client.submit(job_of(slots))])
        print("ready", flush=True)
        input()
        client.wait_for_jobs([client.submit(job)])
        print("done", flush=True)
        sys.stdin.read()


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
