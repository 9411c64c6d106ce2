// Reads two answers with OpenAI's client and the browser client. The test cuts the first one.
import assert from "node:assert/strict";
import OpenAI from "openai";
import { createClient } from "../../../../../browser/reqlock.js";

const [origin, readmeLine] = process.argv.slice(2);
const client = createClient({ streamURL: "/v1/sessions/default/stream", stopURL: "/v1/sessions/default/stop" });
globalThis.window = { document: {} }; // The SDK detects a browser by window and navigator.
const openai = new Function("OpenAI", "client", "location", "token", `${readmeLine}; return openai`)(OpenAI, client, { origin }, "sk-test");

async function ask() {
  let text = "";
  for await (const chunk of await openai.chat.completions.create({ model: "m", stream: true, messages: [{ role: "user", content: "hello" }] })) {
    text += chunk.choices[0].delta.content ?? "";
    console.log("received", text);
    if (text === "stop") assert.equal(await client.stop(), true);
  }
  return text;
}

assert.notEqual((await openai.models.list()).data.length, 0);
assert.equal(await ask(), "onetwo");
await assert.rejects(ask(), { code: "interrupted" });
