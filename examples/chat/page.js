import { check, createClient, events } from "/reqlock.js";

/** @import { ReqlockError } from "/reqlock.js" */
/** @typedef {{ id: string, role: "user" | "assistant", text: string, note?: string }} Message */
/**
 * @typedef {{ type: "start", messageId: string }
 *   | { type: "text-delta", delta: string }
 *   | { type: "text-start" | "text-end" | "finish" }} AnswerEvent
 */

const form = document.forms[0];
const field = /** @type {HTMLInputElement} */ (document.getElementById("text"));
const sendButton = /** @type {HTMLButtonElement} */ (document.getElementById("send"));
const stopButton = /** @type {HTMLButtonElement} */ (document.getElementById("stop"));
const log = /** @type {HTMLElement} */ (document.getElementById("log"));
const statusLine = /** @type {HTMLElement} */ (document.getElementById("status"));
const errorLine = /** @type {HTMLElement} */ (document.getElementById("error"));

const chatID = new URLSearchParams(location.search).get("chat") || "1";
const api = `/chats/${encodeURIComponent(chatID)}`;
const client = createClient({
  streamURL: `${api}/stream`,
  stopURL: `${api}/stop`,
  headers: { Authorization: "Bearer ann-token" },
  onStatus: showStatus,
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

/** @param {boolean} busy */
function setBusy(busy) {
  sendButton.disabled = busy;
  stopButton.disabled = !busy;
}

/** @param {Message} message */
function addMessage({ id, role, text, note = "" }) {
  const paragraph = document.createElement("p");
  paragraph.id = `message-${id}`;
  paragraph.className = role;
  paragraph.textContent = text + note;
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
  }
  setBusy(false);
}

form.onsubmit = (event) => {
  event.preventDefault();
  // A second attempt needs the same ID, so that the client recognises it.
  if (field.value !== unsent?.text) {
    const id = crypto.getRandomValues(new Uint32Array(4)).join("-"); // randomUUID would need HTTPS.
    unsent = { id, text: field.value };
  }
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

field.value = unsent?.text ?? "";
show(loadChat());
