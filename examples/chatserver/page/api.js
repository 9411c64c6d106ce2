// The OpenAI API, as far as this page needs it.

// A ChatError has a message that can be shown to the user.
export class ChatError extends Error {
  constructor(message, { status = 0, code = "", retryAfter = 0 } = {}) {
    super(message);
    this.status = status;
    this.code = code;
    this.retryAfter = retryAfter; // seconds, or 0 if the server suggests no retry
  }
}

// newID returns a message ID. crypto.randomUUID would require HTTPS.
export function newID() {
  return crypto.getRandomValues(new Uint32Array(2)).join("-");
}

// chat streams the answer to request.messages, and resolves when it is complete. It sends
// request.headers, and uses request.fetch if there is one. The callbacks of request are:
//
//   onStart(role)            the response begins: leader, queued, joined or replayed
//   onToken(text, eventID)   an event has arrived; text can be empty
//   onFinish(reason)         optional; the finish_reason has arrived
//   onUsage(usage)           optional; the token counts have arrived
export async function chat(request) {
  const { session, model, messages, onStart, onToken, onFinish, onUsage } = request;
  const headers = { "Content-Type": "application/json", ...request.headers };
  if (session) headers["X-Session-ID"] = session;
  const body = JSON.stringify({ model, messages, stream: true, stream_options: onUsage && { include_usage: true } });
  const response = await call("/v1/chat/completions", request, { method: "POST", headers, body });
  onStart(response.headers.get("Idempotency-Replayed") === "true" ? "replayed" : (response.headers.get("X-Reqlock") ?? ""));
  if (response.status === 204) return; // The page already has the last event.
  for await (const { id, data } of events(response.body)) {
    if (data === "[DONE]") return;
    const chunk = parse(data);
    if (chunk.error) throw new ChatError(String(chunk.error.message), { code: String(chunk.error.code ?? "") });
    if (chunk.usage) onUsage?.(chunk.usage);
    const choice = chunk.choices?.[0];
    if (choice?.finish_reason) onFinish?.(choice.finish_reason);
    onToken(textOf(choice?.delta?.content ?? ""), id);
  }
}

// textOf returns the text of a delta's content. Mistral's reasoning models can send a list of thoughts and texts.
function textOf(content) {
  return Array.isArray(content) ? content.map((part) => part.text ?? "").join("") : content;
}

// models resolves to the names of the available models.
export async function models() {
  const response = await fetch("/v1/models");
  if (!response.ok) throw await responseError(response);
  return (await response.json()).data.map((m) => String(m.id));
}

// usage resolves to the user's balances and the prices.
export async function usage(request) {
  return (await call("/v1/usage", request, {})).json();
}

// status resolves to the state of Redis.
export async function status(signal) {
  const response = await fetch("/page/status.json", { signal });
  if (!response.ok) throw await responseError(response);
  return response.json();
}

// call sends a request as user, and resolves to a successful response.
async function call(path, { user, signal, fetch = globalThis.fetch }, { headers = {}, ...options }) {
  if (user) headers["X-User-ID"] = user;
  const response = await fetch(path, { ...options, headers, signal }).catch(rethrow);
  if (!response.ok) throw await responseError(response);
  return response;
}

// rethrow gives the browser's network errors the code that the client uses.
function rethrow(err) {
  throw err instanceof TypeError ? new ChatError(err.message, { code: "network" }) : err;
}

export async function responseError(response) {
  let error = {};
  try {
    error = (await response.json()).error ?? {};
  } catch {
    // The body is not JSON, so only the status is known.
  }
  return new ChatError(String(error.message ?? `The server answered ${response.status}.`), {
    status: response.status,
    code: String(error.code ?? ""),
    retryAfter: (response.headers.get("X-Should-Retry") !== "false" && Number(response.headers.get("Retry-After"))) || 0,
  });
}

// events yields the ID and data of server-sent events. It avoids TextDecoderStream,
// which would lose the final error event when the connection breaks.
async function* events(body) {
  const reader = body.getReader();
  const decoder = new TextDecoder();
  let rest = "";
  try {
    for (;;) {
      const part = await reader.read().catch(rethrow);
      if (part.done) return;
      const all = (rest + decoder.decode(part.value, { stream: true })).split(/\r?\n\r?\n/);
      rest = all.pop();
      for (const event of all) {
        const data = fieldValues(event, "data:");
        if (data.length > 0) yield { id: fieldValues(event, "id:").at(-1) ?? "", data: data.join("\n") };
      }
    }
  } finally {
    reader.cancel().catch(() => {}); // ends the request if we stopped reading
  }
}

function fieldValues(event, prefix) {
  const lines = event.split(/\r?\n/).filter((line) => line.startsWith(prefix));
  return lines.map((line) => line.slice(prefix.length).trimStart());
}

function parse(data) {
  try {
    return JSON.parse(data);
  } catch {
    throw new ChatError("The server sent an invalid event.");
  }
}
