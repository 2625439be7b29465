"""A queue of Dramatiq: every job whose addition was acknowledged is done."""

import logging
import time

import dramatiq
import run
from dramatiq.brokers.redis import RedisBroker

run.DONE = "done:dramatiq"
HEARTBEATS = "dramatiq:__heartbeats__"

# One call in twenty looks for dead workers. Its script then calls KEYS.
broker = RedisBroker(client=run.client(), maintenance_chance=50_000, heartbeat_timeout=600_000)
dramatiq.set_broker(broker)
results = run.client()


@dramatiq.actor
def work(job):
    results.sadd(run.DONE, job)


class Errors(logging.Handler):
    def emit(self, record):
        run.tolerate(self.format(record))


def main():
    logging.getLogger("dramatiq").addHandler(Errors(logging.WARNING))
    run.watch_stdin()
    dramatiq.Worker(broker, worker_threads=4, worker_timeout=100).start()
    run.start(run.report)
    run.check(run.produce(work.send))
    results.zadd(HEARTBEATS, {"dead": 0})
    while results.zscore(HEARTBEATS, "dead") is not None:
        time.sleep(0.05)


main()
