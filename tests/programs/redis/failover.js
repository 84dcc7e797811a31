// Appends numbers through Sentinel, directly and as jobs, and prints those that were acknowledged:
// failover.js MASTER TOKEN ADDRESS...
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");
const Redis = require("ioredis");
const { createSentinel } = require("redis");

const [name, password, ...addresses] = process.argv.slice(2);
const connection = {
  name,
  sentinels: addresses.map((each) => each.split(":")).map(([host, port]) => ({ host, port: Number(port) })),
  password,
  sentinelPassword: password,
  failoverDetector: true,
  sentinelCommandTimeout: 1000,
  connectTimeout: 1000,
  sentinelReconnectStrategy: () => 1000,
  retryStrategy: () => 1000,
};
const report = (error) => console.error(error.message);

async function repeat(client, step) {
  for (let number = 0; ; number++) {
    await step(number).then(() => console.log(client, number), report);
    await sleep(200);
  }
}

const redis = new Redis(connection).on("error", report);
// ioredis gives up if +switch-master arrives while it asks for the master.
redis.on("end", () => redis.connect().catch(report));
repeat("ioredis", (number) => redis.rpush("ioredis", number));

const options = { password, pingInterval: 1000, socket: { socketTimeout: 3000 } };
createSentinel({ name, sentinelRootNodes: connection.sentinels.slice(), sentinelClientOptions: options, nodeClientOptions: { password } })
  .on("error", report)
  .connect()
  .then((client) => repeat("node-redis", (number) => client.rPush("node-redis", String(number))));

const queue = new Queue("jobs", { connection }).on("error", report);
repeat("bullmq-queue", (number) => queue.add("job", { number }));

const work = ({ data }) => Promise.all(["bullmq-queue", "bullmq-worker"].map((list) => redis.rpush(list, data.number)));
// A job that was handed out as its node failed is "stalled", and runs again.
new Worker("jobs", work, { connection, lockDuration: 10000, stalledInterval: 5000, maxStalledCount: 10 })
  .on("completed", ({ data }) => console.log("bullmq-worker", data.number))
  .on("error", report);
