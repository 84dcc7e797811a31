"""Workers of taskiq and FastStream, which read from consumer groups. They record each job in the list `done`.

python stream_workers.py taskiq|faststream URL      works, and enqueues each number on its standard input
"""

import asyncio
import sys

from redis.asyncio import from_url


async def taskiq(url, record):
    from taskiq.api import run_receiver_task
    from taskiq_redis import RedisStreamBroker

    broker = RedisStreamBroker(url, queue_name="jobs", consumer_group_name="workers")
    task = broker.register_task(record, "record")
    await broker.startup()
    await asyncio.gather(run_receiver_task(broker), enqueue_input(task.kiq))


async def faststream(url, record):
    from faststream.redis import RedisBroker, StreamSub

    broker = RedisBroker(url, logger=None)
    broker.subscriber(stream=StreamSub("jobs", group="workers", consumer="only"))(record)
    await broker.start()
    await enqueue_input(lambda number: broker.publish(number, stream="jobs"))


async def enqueue_input(enqueue):
    while line := await asyncio.to_thread(sys.stdin.readline):
        await enqueue(int(line))
        print("enqueued", flush=True)


async def main(name, url):
    client = from_url(url)

    async def record(number: int):
        await client.rpush("done", number)

    await {"taskiq": taskiq, "faststream": faststream}[name](url, record)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
