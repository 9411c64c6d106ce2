// Simulated users send messages and payments with the browser client, each through a proxy with faults.
// A user's number is the seed of the actions and the faults. The script prints each broken invariant.
import { Buffer } from "node:buffer";
import { once } from "node:events";
import { createServer, request } from "node:http";
import { setTimeout as sleep } from "node:timers/promises";
import { pathToFileURL } from "node:url";

const { clientFile, pods, users, faultKinds, hangAfter } = JSON.parse(process.argv[2]);
const { createClient } = await import(pathToFileURL(clientFile));
const actionsPerUser = 4;
const concurrentUsers = 12;
const wholeAnswer = "w0 w1 w2 w3 w4 w5";

// The client's clock runs 40 times as fast. Node's fetch keeps the real one.
const realTimeout = setTimeout;
globalThis.setTimeout = (f, ms = 0, ...args) => realTimeout(f, new Error().stack.includes(clientFile) ? ms / 40 : ms, ...args);

// newRandom returns a function that returns an integer below n. It is a linear congruential generator.
function newRandom(seed) {
  let state = Math.imul(seed, 0x9e3779b1);
  return (n) => {
    state = (Math.imul(state, 1664525) + 1013904223) >>> 0;
    return Math.floor((state / 2 ** 32) * n);
  };
}

// newFaults returns the faults of the next requests. The value of at is "request" if the pod does not get
// the request, "header" if the client does not get the response, or a number of bytes of the body.
function newFaults(random) {
  return Array.from({ length: random(4) }, () => {
    const kind = faultKinds[random(faultKinds.length)];
    const beforeHeader = ["request", "header"][random(2)];
    if (typeof kind === "number") return Array(random(2) ? 1 : 6).fill({ kind, at: beforeHeader }); // 6 outlasts the retries.
    return { kind, at: random(3) ? random(200) : beforeHeader, betweenEvents: random(2) === 1 };
  }).flat();
}

// inject applies a fault to a response. "silence" needs no action.
function inject({ kind }, res) {
  if (typeof kind === "number") res.writeHead(kind, { "Content-Type": "text/html" }).end("<html>Gateway</html>");
  if (kind === "end" && res.headersSent && !res.hasHeader("Content-Length")) res.end();
  else if (kind === "end" || kind === "cut") res.socket?.end();
}

// forward sends one request to a pod.
function forward(req, res, pod, fault) {
  if (fault?.at === "request") return inject(fault, res);
  const upstream = request(pod + req.url, { method: req.method, headers: req.headers }, async (response) => {
    if (fault?.at === "header") return inject(fault, res);
    for (const [name, value] of Object.entries(response.headers)) res.setHeader(name, value);
    res.writeHead(response.statusCode).flushHeaders();
    let left = fault?.at ?? Infinity;
    try {
      for await (const chunk of response) {
        if (left < chunk.length) {
          res.write(chunk.subarray(0, fault.betweenEvents ? 0 : left));
          return inject(fault, res);
        }
        left -= chunk.length;
        res.write(chunk);
      }
      res.end();
    } catch {
      res.socket?.end();
    }
  });
  req.pipe(upstream).on("error", () => res.socket?.end());
  res.on("close", () => upstream.destroy());
}

class User {
  faults = [];

  constructor(seed) {
    this.seed = seed;
    this.random = newRandom(seed);
    let requests = 0;
    this.proxy = createServer((req, res) => forward(req, res, pods[requests++ % pods.length], this.faults.shift()));
  }

  async run() {
    await once(this.proxy.listen(0, "127.0.0.1"), "listening");
    this.url = `http://127.0.0.1:${this.proxy.address().port}`;
    for (let i = 0; i < actionsPerUser; i++) {
      this.id = `${this.seed}-${i}`;
      this.faults = newFaults(this.random);
      this.body = this.random(4) ? "quick" : "slow";
      const action = [this.pay, this.ask, this.askAndStop, this.reloadAndStop][this.random(4)];
      this.context = `${action.name} ${this.id} (${this.body}) with ${JSON.stringify(this.faults)}`;
      const hang = sleep(hangAfter, "a call has not ended", { ref: false });
      const problem = await Promise.race([action.call(this).catch((error) => `an unexpected error: ${error}`), hang]);
      if (problem) {
        console.log(`${problem}: ${this.context}`);
        break;
      }
    }
    this.proxy.close().closeAllConnections();
  }

  newClient() {
    return createClient({ streamURL: `${this.url}/stream/${this.id}`, stopURL: `${this.url}/stop/${this.id}` });
  }

  // state returns the numbers of started and of running handlers. It bypasses the proxy.
  async state() {
    return (await fetch(`${pods[0]}/state/${this.id}`)).json();
  }

  // Each action resolves to the invariant that is broken, if any.

  async pay() {
    const client = createClient({ idempotent: true });
    await untilSuccess(async () => (await client.fetch(`${this.url}/pay/${this.id}`, { method: "POST", body: this.body })).ok);
    if ((await this.state()).runs !== 1) return "a payment has not run once";
  }

  async ask() {
    const client = this.newClient();
    let words;
    await untilSuccess(async () => {
      const response = await client.fetch(`${this.url}/chat/${this.id}`, { method: "POST", body: this.body });
      words = [];
      for await (const chunk of response.body) words.push(...(Buffer.from(chunk).toString().match(/w\d/g) ?? []));
      return response.ok;
    });
    if (words.join(" ") !== wholeAnswer) return "a wrong answer looks complete";
    if ((await this.state()).runs !== 1) return "a message has not run once";
  }

  async askAndStop() {
    const client = this.newClient();
    const answer = drain(client.fetch(`${this.url}/chat/${this.id}`, { method: "POST", body: "endless" }));
    await sleep(this.random(100));
    return this.stop(client, answer);
  }

  async reloadAndStop() {
    const beforeReload = await fetch(`${pods[0]}/chat/${this.id}`, { method: "POST", body: "endless" });
    await beforeReload.body.cancel();
    const client = this.newClient();
    const answer = drain(client.resume());
    await sleep(this.random(100));
    return this.stop(client, answer);
  }

  async stop(client, answer) {
    await untilSuccess(() => client.stop().then(() => true));
    await answer;
    const deadline = Date.now() + hangAfter / 2;
    while ((await this.state()).running > 0) {
      if (Date.now() > deadline) return "a Stop has not ended the answer";
      await sleep(20);
    }
  }
}

// untilSuccess repeats an action as a user does after an error message.
async function untilSuccess(action) {
  for (let clicks = 0; clicks < 30; clicks++) { // A Stop without a name needs a click for each fault.
    const succeeded = await action().catch(expectReadable);
    if (succeeded) return;
  }
  throw new Error("30 clicks have failed");
}

function expectReadable(error) {
  if (error.name !== "ReqlockError") throw error;
}

// drain reads an answer that is going to be stopped.
function drain(call) {
  return call.then((response) => response?.body.pipeTo(new WritableStream())).catch(() => {});
}

let next = 1;
await Promise.all(Array.from({ length: concurrentUsers }, async () => {
  while (next <= users) await new User(next++).run();
}));
process.exit(); // A call that hangs still has timers.
