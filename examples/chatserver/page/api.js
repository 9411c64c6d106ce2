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

// A ConnectionError means that the answer may still be running on the server.
export class ConnectionError extends ChatError {}

const broken = "The connection broke in the middle of the answer.";
const resumableHeader = "X-Resumable-Message";
const reconnectDelays = [250, 500, 1000, 2000, 4000]; // ms; starts again after each event

// newID returns a message ID. crypto.randomUUID would require HTTPS.
export function newID() {
  return crypto.getRandomValues(new Uint32Array(2)).join("-");
}

// chat streams the answer to request.messages, and resolves when it is complete.
// If request.sent is true, it continues an earlier answer after request.lastEventID.
// If the connection breaks, chat reconnects. The callbacks of request are:
//
//   onStart(role)            a response begins: leader, queued, joined, replayed or resumed
//   onToken(text, eventID)   an event has arrived; text can be empty
//   onUsage(usage)           optional; the token counts have arrived
//   onReconnect()            optional; the connection is broken
export async function chat(request) {
  let lastEventID = request.lastEventID;
  let failures = 0;
  const onToken = (text, eventID) => {
    lastEventID = eventID;
    failures = 0;
    request.onToken(text, eventID);
  };
  for (;;) {
    try {
      const resumed = await resume(request, lastEventID);
      const response = resumed ?? (await post(request));
      request.onStart(resumed ? "resumed" : roleOf(response));
      if (response.status !== 204) await readAnswer(response.body, onToken, request.onUsage);
      return;
    } catch (err) {
      if (!lastEventID || !temporary(err)) throw err;
      if (failures === reconnectDelays.length) throw new ConnectionError(broken);
    }
    request.onReconnect?.();
    await sleep(reconnectDelays[failures++], request.signal);
  }
}

// resume resolves to the rest of an answer, or to null if the messages must be sent.
async function resume(request, lastEventID) {
  if (lastEventID) return getStream(request, lastEventID);
  return request.sent ? ownStream(request).catch(() => null) : null;
}

function temporary(err) {
  return err instanceof ConnectionError || err.status >= 502 || err.code === "unavailable";
}

function roleOf({ headers }) {
  return headers.get("Idempotency-Replayed") === "true" ? "replayed" : (headers.get("X-Reqlock") ?? "");
}

// sleep resolves early if signal is aborted.
function sleep(ms, signal) {
  return new Promise((resolve) => {
    setTimeout(resolve, ms);
    signal?.addEventListener("abort", resolve, { once: true });
  });
}

async function readAnswer(body, onToken, onUsage) {
  let finished = false; // Some providers omit [DONE].
  for await (const { id, data } of events(body)) {
    if (data === "[DONE]") return;
    const chunk = parse(data);
    if (chunk.error) throw new ChatError(String(chunk.error.message), { code: String(chunk.error.code ?? "") });
    if (chunk.usage) onUsage?.(chunk.usage);
    onToken(chunk.choices?.[0]?.delta?.content ?? "", id);
    finished ||= Boolean(chunk.choices?.[0]?.finish_reason);
  }
  if (!finished) throw new ConnectionError("The answer ended before it was complete.");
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

// stop interrupts the running answer of a session, for all its clients.
export async function stop(request) {
  await call(`${sessionPath(request)}/stop`, request, { method: "POST" });
}

// stopOwn stops the running answer only if it belongs to the message request.id.
export async function stopOwn(request) {
  const response = await ownStream(request);
  if (!response) return;
  await response.body.cancel();
  await stop(request);
}

// status resolves to the state of Redis.
export async function status(signal) {
  const response = await fetch("/page/status.json", { signal });
  if (!response.ok) throw await responseError(response);
  return response.json();
}

function post(request) {
  const { id = newID(), session, model, messages } = request;
  const headers = { "Content-Type": "application/json", [resumableHeader]: id };
  if (session) headers["X-Session-ID"] = session;
  const options = request.onUsage ? { include_usage: true } : undefined;
  const body = JSON.stringify({ model, messages, stream: true, stream_options: options });
  return call("/v1/chat/completions", request, { method: "POST", headers, body });
}

// ownStream resolves to the running answer if it belongs to the message request.id,
// and otherwise to null. It waits until the running answer has begun.
async function ownStream(request) {
  const response = await getStream(request);
  if (response.headers.get(resumableHeader) === request.id) return response;
  await response.body?.cancel();
  return null;
}

function getStream(request, lastEventID) {
  const headers = lastEventID ? { "Last-Event-ID": lastEventID } : {};
  return call(`${sessionPath(request)}/stream`, request, { headers, cache: "no-store" });
}

function sessionPath({ session }) {
  return `/v1/sessions/${encodeURIComponent(session || "default")}`;
}

// call sends a request as user, and resolves to a successful response.
async function call(path, { user, signal }, { headers = {}, ...options }) {
  if (user) headers["X-User-ID"] = user;
  let response;
  try {
    response = await fetch(path, { ...options, headers, signal });
  } catch (err) {
    if (err.name === "AbortError") throw err;
    throw new ConnectionError("The server cannot be reached.");
  }
  if (!response.ok) throw await responseError(response);
  return response;
}

async function responseError(response) {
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
      let part;
      try {
        part = await reader.read();
      } catch (err) {
        if (err.name === "AbortError") throw err;
        throw new ConnectionError(broken);
      }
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
