// node bullmq.js features|stream|backlog|drain|clean HOST:PORT [DATABASE]
// Each scene ends by printing what it saw as JSON.

const { once } = require("node:events");
const { FlowProducer, Queue, QueueEvents, Worker } = require("bullmq");
const Redis = require("ioredis");

const [scene, address, db = 0] = process.argv.slice(2);
const [host, port] = address.split(":");
const options = { connection: { host, port: Number(port), db: Number(db) } };

// Prints "working" when its jobs are under way, and goes on after a line of input.
async function features() {
  const queue = new Queue("jobs", options);
  const events = new QueueEvents("jobs", { ...options, lastEventId: "0-0" });
  const seen = { order: [], progress: [] };
  events.on("progress", ({ data }) => seen.progress.push(data));
  const handlers = {
    ranked: async (job) => void seen.order.push(job.opts.priority),
    delayed: async (job) => job.processedOn - job.timestamp,
    flaky: async (job) => {
      if (job.attemptsMade < 2) throw new Error("not yet");
      await job.updateProgress({ share: 0.5 });
      return job.attemptsMade;
    },
    broken: async () => Promise.reject(new Error("never")),
    square: async (job) => job.data.number ** 2,
    sum: async (job) => Object.values(await job.getChildrenValues()).reduce((sum, each) => sum + each),
  };
  const ranked = await queue.addBulk([3, 1, 2097151, 2].map((priority) => ({ name: "ranked", opts: { priority } })));
  const delayed = await queue.add("delayed", {}, { delay: 1000 });
  const flaky = await queue.add("flaky", {}, { attempts: 3, backoff: { type: "exponential", delay: 200 } });
  new Worker("jobs", (job) => handlers[job.name](job), options);
  console.log("working");
  await once(process.stdin, "data");

  const children = [1, 2, 3].map((number) => ({ name: "square", queueName: "jobs", data: { number } }));
  const flow = await new FlowProducer(options).add({ name: "sum", queueName: "jobs", children });
  const broken = await queue.add("broken", {}, { attempts: 2 });
  const end = (job) => job.waitUntilFinished(events).catch((error) => error.message);
  [seen.delayed_ms, seen.retries, seen.sum, seen.failure] = await Promise.all([delayed, flaky, flow.job, broken].map(end));
  await Promise.all(ranked.map(end));
  while (seen.progress.length === 0) await once(events, "progress");
  seen.counts = await queue.getJobCounts("completed", "failed", "active", "waiting", "delayed");
  await queue.obliterate();
  return seen;
}

// Adds and runs jobs until a line of input comes, and then finishes those that the queue has acknowledged.
async function stream() {
  const queue = new Queue("jobs", options);
  const ran = [];
  const worker = new Worker("jobs", async (job) => void ran.push(job.data.number), { ...options, concurrency: 4 });
  let [acknowledged, completed, isAdding] = [0, 0, true];
  worker.on("completed", () => completed++);
  once(process.stdin, "data").then(() => (isAdding = false));
  while (isAdding) {
    await queue.add("record", { number: acknowledged });
    acknowledged++;
    while (acknowledged - completed > 20) await once(worker, "completed");
  }
  while (completed < acknowledged) await once(worker, "completed");
  return { acknowledged, ran, counts: await queue.getJobCounts("completed", "failed", "active", "waiting") };
}

// One script moves 1,000 due jobs at a time, and one MULTI adds the whole flow.
async function backlog() {
  const queue = new Queue("jobs", options);
  const due = Array.from({ length: 500 }, () => ({ name: "due", opts: { delay: 1, priority: 5 } }));
  for (let round = 0; round < 4; round++) await queue.addBulk(due);
  const seen = { listed: (await queue.getJobs(["delayed"])).length };
  const worker = new Worker("jobs", async () => {}, options);
  await once(worker, "completed");
  while ((await queue.getDelayedCount()) > 0) await once(worker, "completed");
  await worker.close();
  seen.moved = await queue.getJobCountByTypes("prioritized", "completed");
  await queue.obliterate();

  const children = Array.from({ length: 1000 }, () => ({ name: "child", queueName: "jobs" }));
  await new FlowProducer(options).add({ name: "parent", queueName: "jobs", children });
  seen.children = await queue.getJobCountByTypes("waiting");
  return seen;
}

// One script removes 20,000 jobs. They are copies of one, because adding each would take minutes.
async function emptied(remove) {
  const queue = new Queue("jobs", options);
  const client = new Redis(options.connection);
  const fields = await client.hgetall(queue.toKey((await queue.add("mail", {})).id));
  for (let first = 2; first <= 20000; first += 500) {
    const ids = Array.from({ length: Math.min(500, 20001 - first) }, (_, at) => first + at);
    await client.multi(ids.map((id) => ["hset", queue.toKey(id), fields])).lpush(queue.toKey("wait"), ids).exec();
  }
  const before = await queue.count();
  console.time("removal");
  await remove(queue);
  console.timeEnd("removal");
  return { before, after: await queue.count() };
}

const drain = () => emptied((queue) => queue.drain());
const clean = () => emptied((queue) => queue.clean(0, 0, "wait"));

({ features, stream, backlog, drain, clean })[scene]().then((seen) => {
  console.log(JSON.stringify(seen));
  process.exit(0);
});
