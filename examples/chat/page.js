import { check, createClient, events } from "/reqlock.js";

/** @import { ReqlockError } from "/reqlock.js" */
/** @typedef {{ id: string, role: "user" | "assistant", text: string, note?: string }} Message */
/**
 * @typedef {{ type: "start", messageId: string }
 *   | { type: "text-delta", delta: string }
 *   | { type: "finish", messageMetadata?: { note: string } }
 *   | { type: "text-start" | "text-end" }} AnswerEvent
 */

const form = document.forms[0];
const field = /** @type {HTMLInputElement} */ (document.getElementById("text"));
const sendButton = /** @type {HTMLButtonElement} */ (document.getElementById("send"));
const stopButton = /** @type {HTMLButtonElement} */ (document.getElementById("stop"));
const newButton = /** @type {HTMLButtonElement} */ (document.getElementById("new"));
const log = /** @type {HTMLElement} */ (document.getElementById("log"));
const statusLine = /** @type {HTMLElement} */ (document.getElementById("status"));
const deliveryLine = /** @type {HTMLElement} */ (document.getElementById("delivery"));
const errorLine = /** @type {HTMLElement} */ (document.getElementById("error"));

const newID = () => crypto.getRandomValues(new Uint32Array(4)).join("-"); // randomUUID would need HTTPS.
const chatID = new URLSearchParams(location.search).get("chat") || "1";
const api = `/chats/${encodeURIComponent(chatID)}`;
const client = createClient({
  streamURL: `${api}/stream`,
  stopURL: `${api}/stop`,
  headers: { Authorization: "Bearer ann-token" },
  onStatus: showStatus,
  fetch: fetchAndShowDelivery,
});

/**
 * The question that stays in the field, also after a reload, until the history has it.
 * @type {{ id: string, text: string } | null}
 */
let unsent = JSON.parse(sessionStorage.getItem(api) ?? "null");

/**
 * The result of this tab's Stop for the current answer.
 * @type {Promise<string> | null}
 */
let stopResult = null;

/** @param {"retrying" | "connected"} status */
function showStatus(status) {
  statusLine.textContent = status === "retrying" ? "Waiting for the server…" : "";
}

/** @type {(url: string, init: RequestInit) => Promise<Response>} The client calls it for each attempt and reconnect. */
async function fetchAndShowDelivery(url, init) {
  const response = await fetch(url, init);
  const how = url.endsWith("/stream") ? "resumed" : response.headers.has("Idempotency-Replayed") && "replayed";
  if (how && response.status === 200) deliveryLine.textContent = `This answer was ${how}, without a second call of the model.`;
  return response;
}

/** @param {boolean} busy */
function setBusy(busy) {
  if (form.contains(document.activeElement)) field.focus(); // A disabled button would lose the focus.
  sendButton.disabled = busy;
  stopButton.disabled = !busy;
}

/** @param {HTMLElement} paragraph @param {string} [note] */
function addNote(paragraph, note) {
  if (note) paragraph.append(Object.assign(document.createElement("small"), { className: "note", textContent: note }));
}

/** @param {Message} message */
function addMessage({ id, role, text, note }) {
  const paragraph = document.createElement("p");
  paragraph.id = `message-${id}`;
  paragraph.className = role;
  paragraph.textContent = text;
  addNote(paragraph, note);
  document.getElementById(paragraph.id)?.remove(); // The history can already have a resumed answer.
  return log.appendChild(paragraph);
}

async function loadHistory() {
  const response = await client.fetch(`${api}/messages`).then(check);
  /** @type {Message[]} */
  const messages = await response.json();
  log.replaceChildren();
  messages.forEach(addMessage);
  if (!messages.some(({ id }) => id === unsent?.id)) return;
  if (field.value === unsent?.text) field.value = "";
  unsent = null;
  sessionStorage.removeItem(api);
}

async function loadChat() {
  await loadHistory();
  return client.resume(); // the running answer, or null
}

/** @param {Response | null} response */
async function readAnswer(response) {
  let answer;
  for await (const { data } of events(response)) {
    if (data === "[DONE]") continue;
    /** @type {AnswerEvent} */
    const event = JSON.parse(data);
    if (event.type === "start") answer = addMessage({ id: event.messageId, role: "assistant", text: "" });
    if (event.type === "text-delta") answer?.append(event.delta);
    if (event.type === "finish" && answer) addNote(answer, event.messageMetadata?.note);
  }
}

/** @param {ReqlockError} error */
async function describe({ code, message }) {
  if (code === "interrupted") return stopResult ?? "Stopped.";
  if (code === "insufficient_quota" || code === "bad_response") return message;
  return "The answer failed. Please try again.";
}

/**
 * show displays the answer of client.fetch or client.resume.
 * @param {Promise<Response | null>} request
 * @returns {Promise<void>}
 */
async function show(request) {
  setBusy(true);
  errorLine.textContent = "";
  deliveryLine.textContent = "";
  stopResult = null;
  try {
    const response = await request.then(check);
    await loadHistory(); // The question is saved by now, and so is an answer that has just ended.
    await readAnswer(response);
    if (unsent) errorLine.textContent = "Your message was not sent. Please send it again.";
  } catch (thrown) {
    const error = /** @type {ReqlockError} */ (thrown);
    if (error.code === "network" || error.code === "stream_gone") return show(loadChat());
    errorLine.textContent = await describe(error);
    deliveryLine.textContent = "";
  }
  errorLine.classList.toggle("note", errorLine.textContent === "Stopped.");
  setBusy(false);
}

form.onsubmit = (event) => {
  event.preventDefault();
  // A second attempt needs the same ID, so that the client recognises it.
  if (field.value !== unsent?.text) unsent = { id: newID(), text: field.value };
  const body = JSON.stringify(unsent);
  sessionStorage.setItem(api, body);
  show(client.fetch(`${api}/messages`, { method: "POST", body }));
};

stopButton.onclick = () => {
  stopResult = client.stop().then(
    () => "Stopped.",
    () => "The answer could not be stopped.",
  );
};

newButton.onclick = () => location.assign(`?chat=${newID()}`);

field.value = unsent?.text ?? "";
show(loadChat());
