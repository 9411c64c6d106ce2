import { Chat } from "@ai-sdk/react";
import { DefaultChatTransport } from "ai";
import { check, createClient } from "reqlock";

/** @import { UIMessage } from "ai" */
/** @import { Options } from "reqlock" */
/** @typedef {{ id: string, role: "user" | "assistant", text: string, note?: string }} SavedMessage */

/** @param {UIMessage} message */
export function textOf({ parts }) {
  return parts.map((part) => (part.type === "text" ? part.text : "")).join("");
}

/**
 * Call openChat once for each conversation. onHistory receives the messages that the server has saved.
 * onDelivery reports an answer that the server sends without a second call of the model.
 * @param {string} id
 * @param {Pick<Options, "headers" | "onStatus">
 *   & { onHistory?: (messages: SavedMessage[]) => void, onDelivery?: (how: "resumed" | "replayed") => void }} options
 */
export function openChat(id, { headers, onStatus, onHistory, onDelivery }) {
  const api = `/chats/${encodeURIComponent(id)}`;
  const client = createClient({ streamURL: `${api}/stream`, stopURL: `${api}/stop`, headers, onStatus, fetch: fetchAttempt });
  const watcher = createClient({ streamURL: `${api}/stream`, headers }); // With client, a Stop would also end what isAnswering finds.
  /** @type {DefaultChatTransport<UIMessage<{ note?: string }>>} A note says why an answer is incomplete. */
  const transport = new DefaultChatTransport({
    api: `${api}/messages`,
    prepareSendMessagesRequest({ messages, messageId, trigger }) {
      const question = messages[messages.length - 1];
      const replace = Boolean(messageId) || trigger === "regenerate-message";
      return { body: { id: question.id, text: textOf(question), replace } };
    },
    prepareReconnectToStreamRequest: () => ({ api: `${api}/stream` }),
    async fetch(url, init) {
      background.abort();
      const response = await client.fetch(url, init).then(check);
      await loadHistory(); // The history can have changed during the wait.
      return response;
    },
  });
  const chat = new Chat({ id, transport });
  let connection = new AbortController();
  let loading = new AbortController(); // the requests of loadHistory since the last Stop
  let background = new AbortController(); // the latest request of peekHistory

  /** @param {string} url @param {RequestInit} init */
  async function fetchAttempt(url, init) {
    const response = await fetch(url, init);
    const how = url.endsWith("/stream") ? "resumed" : response.headers.has("Idempotency-Replayed") && "replayed";
    if (how && response.status === 200) onDelivery?.(how);
    return response;
  }

  /** connect returns a function that disconnects. The answer continues on the server. */
  function connect() {
    connection = new AbortController();
    connection.signal.onabort = chat.stop;
    return () => {
      connection.abort();
      background.abort();
    };
  }

  /** @param {AbortSignal} signal */
  async function fetchHistory(signal) {
    const response = await client.fetch(`${api}/messages`, { signal }).then(check);
    /** @type {SavedMessage[]} */
    const messages = await response.json();
    signal.throwIfAborted();
    return messages;
  }

  /** peekHistory fetches the history in the background. If it fails, or a newer request starts, it returns no messages. */
  function peekHistory() {
    background.abort();
    background = new AbortController();
    return fetchHistory(background.signal).catch(() => []);
  }

  /** isAnswering reports whether an answer is running. Like peekHistory, it works in the background. */
  const isAnswering = () => watcher.resume({ signal: background.signal }).then(Boolean, () => false);

  /** @param {SavedMessage[]} messages */
  function showHistory(messages) {
    chat.messages = messages.map(({ id, role, text, note }) => ({ id, role, metadata: { note }, parts: [{ type: "text", text }] }));
    onHistory?.(messages);
  }

  async function loadHistory() {
    showHistory(await fetchHistory(AbortSignal.any([connection.signal, loading.signal])));
  }

  async function load() {
    background.abort();
    await loadHistory();
    await chat.resumeStream();
  }

  /** stop reports whether the server has interrupted an answer. */
  async function stop() {
    loading.abort();
    loading = new AbortController();
    const [, stopped] = await Promise.all([chat.stop(), client.stop()]); // chat.stop alone would only disconnect.
    return stopped;
  }

  return { chat, connect, stop, load, fetchHistory, peekHistory, isAnswering, showHistory };
}
