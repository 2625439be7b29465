"""A producer of Celery at the first site waits for the results of a worker at the second."""

import subprocess
import sys

from celery import Celery

IS_WORKER = "worker" in sys.argv
URL = f"redis://127.0.0.1:{sys.argv[3 if IS_WORKER else 1]}/0"

app = Celery("sites", broker=URL, backend=URL)


@app.task(name="double")
def double(number):
    return 2 * number


if IS_WORKER:
    app.worker_main(["worker", "--pool=solo", "--loglevel=ERROR"])
else:
    worker = subprocess.Popen([sys.executable, *sys.argv, "worker"], stdout=subprocess.DEVNULL)
    try:
        for number in range(20):
            assert double.delay(number).get(timeout=60) == 2 * number
    finally:
        worker.kill()
