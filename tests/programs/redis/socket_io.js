// Two socket.io servers with a client each. Usage: node socket_io.js plain|sharded URL URL
const { createServer } = require("node:http");
const { once } = require("node:events");
const { setTimeout: sleep } = require("node:timers/promises");
const { Server } = require("socket.io");
const { io: connect } = require("socket.io-client");
const { createAdapter, createShardedAdapter } = require("@socket.io/redis-adapter");
const { createClient } = require("redis");

const [kind, ...urls] = process.argv.slice(2);

async function serve(url, name) {
  const publisher = createClient({ url });
  const subscriber = publisher.duplicate();
  await Promise.all([publisher.connect(), subscriber.connect()]);
  const adapter =
    kind === "sharded"
      ? createShardedAdapter(publisher, subscriber)
      : createAdapter(publisher, subscriber, { requestsTimeout: 60000 });
  const http = createServer();
  const server = new Server(http, { adapter });
  server.on("connection", (socket) => (socket.data.name = name));
  await once(http.listen(0, "127.0.0.1"), "listening");
  const client = connect(`http://127.0.0.1:${http.address().port}`, { transports: ["websocket"] });
  await once(client, "connect");
  client.on("question", (answer) => answer(name));
  // The adapter does not wait for its subscriptions. This reply comes after their confirmations.
  await sleep(0);
  await subscriber.ping();
  return server;
}

async function main() {
  const servers = await Promise.all(urls.map((url, number) => serve(url, `client${number}`)));
  for (const server of servers) {
    const sockets = await server.fetchSockets();
    const answers = await server.timeout(60000).emitWithAck("question");
    console.log(sockets.map((socket) => socket.data.name).sort().join(), answers.sort().join());
  }
  process.exit(0);
}

main();
