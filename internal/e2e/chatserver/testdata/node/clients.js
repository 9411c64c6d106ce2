// Reads a whole answer and a stopped one with one client library: as the first client, as a
// duplicate, and as a retry.
import assert from "node:assert/strict";

const [name, server, firstText, lastText] = process.argv.slice(2);
const baseURL = `${server}/api`;
const apiKey = "test";
const prompt = "Tell me.";
const messages = [{ role: "user", content: prompt }];

// Each client sends the prompt and passes the pieces of the answer to emit.
const clients = {
  async openai(defaultHeaders, emit) {
    const { OpenAI } = await import("openai");
    const stream = await new OpenAI({ baseURL, apiKey, defaultHeaders }).chat.completions.create({ model: "gpt", messages, stream: true });
    for await (const chunk of stream) emit(chunk.choices[0].delta.content); // throws on a usage chunk
  },

  async "openai-responses"(defaultHeaders, emit) {
    const { OpenAI } = await import("openai");
    const stream = await new OpenAI({ baseURL, apiKey, defaultHeaders }).responses.create({ model: "gpt", input: prompt, stream: true });
    for await (const event of stream) emit(event.delta);
  },

  async anthropic(defaultHeaders, emit) {
    const { Anthropic } = await import("@anthropic-ai/sdk");
    const stream = await new Anthropic({ baseURL, apiKey, defaultHeaders }).messages.create({ model: "claude", max_tokens: 2000, messages, stream: true });
    for await (const event of stream) emit(event.delta?.text);
  },

  async genai(headers, emit) {
    const { GoogleGenAI } = await import("@google/genai");
    const { models } = new GoogleGenAI({ vertexai: false, apiKey, httpOptions: { baseUrl: baseURL, headers } });
    for await (const chunk of await models.generateContentStream({ model: "gemini", contents: prompt })) emit(chunk.text);
  },

  async ai(headers, emit, resumed) {
    const { DefaultChatTransport } = await import("ai");
    const transport = new DefaultChatTransport({ api: `${baseURL}/chat`, headers });
    const chat = { chatId: "c", trigger: "submit-message", messages: [{ id: "u", role: "user", parts: [{ type: "text", text: prompt }] }] };
    for await (const chunk of await (resumed ? transport.reconnectToStream(chat) : transport.sendMessages(chat))) {
      if (chunk.type === "error") throw new Error(`error chunk: ${chunk.errorText}`);
      emit(chunk.delta);
    }
  },

  async "fetch-event-source"(headers, emit) {
    const { fetchEventSource } = await import("@microsoft/fetch-event-source");
    Object.assign(globalThis, { window: globalThis, document: new EventTarget() }); // The library expects a browser.
    await fetchEventSource(`${baseURL}/chat/completions`, {
      method: "POST",
      headers,
      body: JSON.stringify({ model: "gpt", messages, stream: true }),
      onmessage: ({ data }) => data && data !== "[DONE]" && emit(JSON.parse(data).choices[0].delta.content),
      onerror(error) {
        throw error; // Otherwise the library reconnects.
      },
    });
  },
};

// start returns after the first text, or after the end. result resolves to the text and the error.
function start(idempotencyKey, resumed = false) {
  return new Promise((resolve) => {
    let text = "";
    const emit = (piece = "") => (text += piece) && resolve({ result });
    const result = clients[name]({ "Idempotency-Key": idempotencyKey }, emit, resumed).then(
      () => ({ text }),
      (error) => ({ text, error }),
    );
    result.then(() => resolve({ result }));
  });
}

// read starts a request and its duplicate, posts the action, and returns their results.
// ai also has a client for the resume route.
async function read(action) {
  const readers = [await start(action), await start(action)];
  if (name === "ai") readers.push(await start(action, true));
  await fetch(`${server}/${action}`, { method: "POST" });
  return Promise.all(readers.map((reader) => reader.result));
}

const whole = await read("proceed");
const retry = await start("proceed");
for (const result of [...whole, await retry.result]) assert.deepEqual(result, { text: firstText + lastText });

const stopped = await read("stop");
for (const { text, error } of stopped) {
  assert.equal(text, firstText);
  assert.ok(error, "the stopped answer looks complete");
}
if (name === "ai") assert.match(stopped.at(-1).error.message, /^error chunk: /);
