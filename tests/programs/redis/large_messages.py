"""Queues messages of 1 MiB for Dramatiq, starts a worker, and prints the numbers of those that have run.

python large_messages.py URL COUNT
"""

import queue
import sys

import dramatiq
from dramatiq.brokers.redis import RedisBroker

url, count = sys.argv[1], int(sys.argv[2])
broker, done = RedisBroker(url=url), queue.SimpleQueue()


@dramatiq.actor(broker=broker)
def convert(number, document):
    assert document == f"{number:04}" * (1 << 18)
    done.put(number)


for number in range(count):
    convert.send(number, f"{number:04}" * (1 << 18))
worker = dramatiq.Worker(broker)
worker.start()
print(sorted(done.get() for _ in range(count)))
worker.stop()
