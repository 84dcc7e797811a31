// node bull.js HOST:PORT
// Prints "working" when its jobs are under way, goes on after a line of input, and prints what it saw as JSON.

const { once } = require("node:events");
const Queue = require("bull");

async function main() {
  const queue = new Queue("jobs", `redis://${process.argv[2]}`);
  const seen = { order: [] };
  const handlers = {
    ranked: async (job) => void seen.order.push(job.opts.priority),
    delayed: async (job) => Date.now() - job.timestamp,
    flaky: async (job) => (job.attemptsMade < 2 ? Promise.reject(new Error("not yet")) : job.attemptsMade),
    broken: async () => Promise.reject(new Error("never")),
  };
  const ranked = await queue.addBulk([3, 1, 2].map((priority) => ({ data: { kind: "ranked" }, opts: { priority } })));
  const delayed = await queue.add({ kind: "delayed" }, { delay: 1000 });
  const flaky = await queue.add({ kind: "flaky" }, { attempts: 3, backoff: 200 });
  queue.process((job) => handlers[job.data.kind](job));
  console.log("working");
  await once(process.stdin, "data");

  const broken = await queue.add({ kind: "broken" });
  const end = (job) => job.finished().catch((error) => error.message);
  [seen.delayed_ms, seen.retries, seen.failure] = await Promise.all([delayed, flaky, broken, ...ranked].map(end));
  seen.counts = await queue.getJobCounts();
  await queue.obliterate();
  console.log(JSON.stringify(seen));
  process.exit(0);
}

main();
