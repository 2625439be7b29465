"""The Redis layer of Django Channels: every message whose sending was acknowledged arrives."""

import asyncio

import run
from channels_redis.core import RedisChannelLayer

run.DONE = "done:channels"

loop = asyncio.new_event_loop()
results = run.client()


def call(coroutine):
    return asyncio.run_coroutine_threadsafe(coroutine, loop).result()


def layer():
    """Each layer stands for one process of a web server."""
    host = {"host": run.HOST, "port": run.PORT, "socket_timeout": None, "socket_connect_timeout": None}
    return RedisChannelLayer([host], capacity=1000, expiry=600)


async def receive(own, channel, arrivals):
    try:
        while True:
            job = (await own.receive(channel))["job"]
            arrivals[job] = arrivals.get(job, 0) + 1
            if arrivals[job] == 2:
                await asyncio.to_thread(results.sadd, run.DONE, job)
    except Exception as error:
        run.tolerate(error)


def main():
    run.watch_stdin()
    run.start(loop.run_forever)
    sender, channels, arrivals, receivers = layer(), [], {}, []
    for own in (layer(), layer()):
        channels.append(call(own.new_channel()))
        call(own.group_add("all", channels[-1]))
        receivers.append(asyncio.run_coroutine_threadsafe(receive(own, channels[-1], arrivals), loop))

    def send(job):
        """A job is done when both receivers have it."""
        message = {"type": "work", "job": job}
        if job.startswith("a"):
            call(sender.group_send("all", message))
        else:
            [call(sender.send(channel, message)) for channel in channels]

    run.start(run.report)
    run.check(run.produce(send))


main()
