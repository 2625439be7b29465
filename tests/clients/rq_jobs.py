"""A queue of RQ: every job whose addition was acknowledged is done."""

import random
import sys

import run
from rq import Queue, SimpleWorker


def work(job):
    run.client().sadd("done", job)


class Worker(SimpleWorker):
    max_connection_wait_time = 0.2


def main():
    run.watch_stdin()
    workers = [run.Worker(__file__) for _ in range(2)]
    run.start(run.report)
    queues = [Queue(name, connection=run.client()) for name in run.queue_names()]
    acknowledged = run.produce(lambda job: random.choice(queues).enqueue("rq_jobs.work", job))

    def repair(queue):
        # Workers that ended have left jobs here. RQ reports them as failed after some minutes, and operators requeue those.
        for job in queue.intermediate_queue.get_job_ids():
            queue.intermediate_queue.remove(job)
            queue.push_job_id(job)
        for registry in (queue.started_job_registry, queue.failed_job_registry):
            for job in registry.get_job_ids(cleanup=False):
                registry.connection.zrem(registry.key, job)
                queue.push_job_id(job)

    try:
        run.check(acknowledged, lambda: run.STRICT or [repair(queue) for queue in queues])
    finally:
        [worker.stop() for worker in workers]


if __name__ != "__main__":
    pass
elif "worker" in sys.argv:
    Worker(run.queue_names(), connection=run.client()).work(logging_level="ERROR")
else:
    main()
