// These tests use a fake clock and a fake fetch. Run with: node --test browser/silence.test.js
import assert from "node:assert/strict";
import { test } from "node:test";
import { after, chat, gatewayError, json, minute, second, silent, simulate, stalls, whole } from "./simulate.js";

const url = "http://127.0.0.1/messages";
const post = { method: "POST", body: "hello" };
const first = "data: one\nid: RUN:1\n\n";
const done = "data: [DONE]\nid: RUN:2\n\n";
const paid = json(201, "paid");
const send = (init) => async (client) => (await client.fetch(url, init)).text();
const upload = send({ method: "POST", body: new Uint8Array(5 << 20) });
const sendAndStop = async (client) => (await client.fetch(url, post)) && client.stop();

for (const [name, steps, action, value] of [
  ["a message", [silent, whole(done)], send(post), done],
  ["a payment", [silent, paid], send(post), '"paid"'],
  ["a payment on two dead connections", [silent, silent, paid], send(post), '"paid"'],
  ["a JSON body", [stalls("{", "application/json"), paid], send(post), '"paid"'],
  ["an upload", [silent, paid], upload, '"paid"'],
  ["a stream", [stalls(first), whole(done)], send(post), first + done],
  ["a stream without its first ID", [stalls(""), whole(done)], send(post), done],
  ["a reconnect", [stalls(first), silent, whole(done)], send(post), first + done],
  ["resume", [silent, whole(done)], async (client) => (await client.resume()).text(), done],
  ["a named Stop", [stalls(first), silent, json(200, { stopped: true })], sendAndStop, true],
]) {
  test(`${name} recovers from silence within a minute`, async (t) => {
    const result = await simulate(t, steps, action);
    assert.equal(result.value, value);
    assert.ok(result.took < minute, `${result.took} ms`);
    assert.ok(new Set(result.requests.map((r) => r.key).filter(Boolean)).size <= 1, "the attempts have different keys");
  });
}

const inProgress = json(409, { error: { code: "in_progress" } });
for (const [name, steps, action] of [
  ["a queue, while later attempts wait too", [after(9 * minute, paid), silent], send(post)],
  ["a handler, while later attempts are rejected", [after(9 * minute, paid), inProgress], send(post)],
  ["a handler whose first connection is dead", [silent, ...Array(60).fill(inProgress), paid], send(post)],
  ["an upload", [after(15 * minute, paid)], upload],
  ["an upload whose first connection is dead", [silent, after(2 * minute, paid)], upload],
]) {
  test(`a long wait succeeds for ${name}`, async (t) => {
    const { value, requests } = await simulate(t, steps, action);
    assert.equal(value, '"paid"');
    assert.equal(requests.filter((r) => !r.signal.aborted).length, 1, "other attempts are still open");
  });
}

test("an upload of 45 seconds does not share the line with a second attempt", async (t) => {
  assert.equal((await simulate(t, [after(45 * second, paid)], upload)).requests.length, 1);
});

for (const [name, steps, action, took, options] of [
  ["a message", [silent], send(post), 10 * minute],
  ["a call that is not idempotent", [silent], send(post), 10 * minute, {}],
  ["a stream without IDs", [stalls("data: one\n\n")], send(post), 10 * minute],
  ["a named Stop", [stalls(first), silent], sendAndStop, 2 * minute],
]) {
  test(`${name} fails after endless silence`, async (t) => {
    const result = await simulate(t, steps, action, options);
    assert.deepEqual([result.error.code, Math.round(result.took / second)], ["network", took / second]);
  });
}

test("a silent Stop without a name is not repeated", async (t) => {
  const { error, took, requests } = await simulate(t, [stalls(first), silent], async (client) => (await client.resume()) && client.stop());
  assert.deepEqual([error.code, took, requests.length], ["network", 10 * second, 2]);
});

const keyed = { ...post, headers: { "Idempotency-Key": "mine" } };
const notIdempotent = { ...chat, idempotent: false };
for (const [name, options, init, idempotent] of [
  ["a POST", {}, post, false],
  ["a POST of a client with only a stopURL", { stopURL: chat.stopURL }, post, false],
  ["a POST of a client with a streamURL", chat, post, true],
  ["a POST with the caller's own Idempotency-Key", {}, keyed, true],
  ["a POST with idempotent: true", { idempotent: true }, post, true],
  ["a POST with idempotent: false, a streamURL and the caller's own Idempotency-Key", notIdempotent, keyed, false],
  ["a GET", {}, {}, false],
  ["a GET with idempotent: true", { idempotent: true }, {}, true],
]) {
  test(`${name} is ${idempotent ? "repeated" : "not repeated"} while it is slow`, async (t) => {
    const { value, requests } = await simulate(t, [after(30 * second, paid)], send(init), options);
    assert.deepEqual([value, requests.length], ['"paid"', idempotent ? 2 : 1]);
  });

  const repeated = idempotent || !init.method;
  test(`${name} is ${repeated ? "repeated" : "not repeated"} after a gateway error`, async (t) => {
    for (const status of [502, 504, 520, 521, 522, 523, 524]) {
      const { value } = await simulate(t, [gatewayError(status), paid], send(init), options);
      assert.equal(value, repeated ? '"paid"' : "<html>", `status ${status}`);
    }
  });
}

for (const [name, step] of [["is silent", stalls("")], ["ends", whole("")]]) {
  test(`a message that is not idempotent is not repeated if its stream ${name} before the first event`, async (t) => {
    assert.equal((await simulate(t, [step, whole(done)], send(post), notIdempotent)).requests.length, 1);
  });
}

for (const [name, steps, action, value] of [
  ["resume", [silent, gatewayError(502), whole(done)], async (client) => (await client.resume()).text(), done],
  ["a reconnect", [stalls(first), silent, gatewayError(502), whole(done)], send(post), first + done],
  ["a named Stop", [stalls(first), silent, gatewayError(502), json(200, { stopped: true })], sendAndStop, true],
]) {
  test(`${name} is repeated even with idempotent: false`, async (t) => {
    assert.equal((await simulate(t, steps, action, notIdempotent)).value, value);
  });
}
