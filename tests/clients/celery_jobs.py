"""A queue of Celery: every job whose addition was acknowledged is done, except one for each killed member."""

import logging
import os
import random
import sys

import run
from celery import Celery

# Celery takes jobs with BRPOP. As with Redis, the job that is on its way to the worker when a member dies is lost.
KILLS = 0 if run.STRICT else 10

QUEUES = run.queue_names()

SENTINELS = ";".join(f"sentinel://{address}/0" for address in os.environ.get("SENTINELS", "").split())

app = Celery("jobs", broker=SENTINELS or f"redis://{run.HOST}:{run.PORT}/0")
app.conf.update(
    broker_connection_retry_on_startup=True,
    broker_transport_options={"visibility_timeout": 5, "master_name": "mymaster"},
    task_acks_late=True,
    task_ignore_result=True,
)


@app.task
def work(job):
    run.client().sadd("done", job)


def main():
    run.watch_stdin()
    worker = run.Worker(__file__)
    run.start(run.report)
    acknowledged = run.produce(lambda job: work.apply_async((job,), queue=random.choice(QUEUES), retry=False))
    try:
        run.check(acknowledged, may_lose=KILLS)
    finally:
        worker.stop()


if __name__ != "__main__":
    pass
elif "worker" in sys.argv:
    # The worker reports a lost connection as a warning, and a failed job as an error.
    for name in ("celery.worker.consumer.consumer", "celery.app.trace"):
        logging.getLogger(name).setLevel(logging.WARNING)
        logging.getLogger(name).addFilter(lambda record: run.tolerate(record.getMessage()) or True)
    app.worker_main(["worker", "--pool=threads", "--concurrency=4", "--loglevel=ERROR", "--queues", ",".join(QUEUES)])
else:
    main()
