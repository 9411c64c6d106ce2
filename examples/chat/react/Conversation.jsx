import { useChat } from "@ai-sdk/react";
import { useEffect, useRef, useState } from "react";
import { openChat, textOf } from "./chat.js";

/** @import { Options, ReqlockError } from "reqlock" */
/** @import { SavedMessage } from "./chat.js" */

/** @param {ReqlockError} error */
function describe({ code, message }) {
  if (code === "interrupted") return "Stopped.";
  if (code === "insufficient_quota" || code === "bad_response") return message;
  return "The answer failed. Please try again.";
}

/**
 * Conversation shows one chat. Render it with key={id}, because it opens the chat only once.
 * @param {{ id: string, headers?: Options["headers"], onNewChat?: () => void }} props
 */
export function Conversation({ id, headers = {}, onNewChat }) {
  const [text, setText] = useState("");
  const [busy, setBusy] = useState(true);
  const [notice, setNotice] = useState("");
  const [status, onStatus] = useState("connected");
  const [delivery, onDelivery] = useState("");
  const latest = useRef(headers); // A token can change between renders.
  useEffect(() => {
    latest.current = headers;
  });
  const getHeaders = () => (typeof latest.current === "function" ? latest.current() : latest.current);
  const [{ chat, connect, stop, load }] = useState(() => openChat(id, { headers: getHeaders, onStatus, onHistory, onDelivery }));
  const { messages } = useChat({ chat });

  // A question stays in the field, also after a reload, until the history has it.
  const storageKey = `unsent:${id}`;
  /** @type {() => { id: string, text: string } | null} */
  const unsent = () => JSON.parse(sessionStorage.getItem(storageKey) ?? "null");

  /** @param {SavedMessage[]} saved */
  function onHistory(saved) {
    const question = unsent();
    if (!question || !saved.some((message) => message.id === question.id)) return;
    setText((typed) => (typed === question.text ? "" : typed));
    sessionStorage.removeItem(storageKey);
  }

  /**
   * @param {Promise<void>} request
   * @returns {Promise<void>}
   */
  async function show(request) {
    setBusy(true);
    setNotice("");
    onDelivery("");
    /** @type {ReqlockError | undefined} */
    const error = await request.then(() => chat.error, (error) => error);
    if (error?.name === "AbortError") return;
    if (error?.code === "network" || error?.code === "stream_gone") return show(load());
    if (error) {
      setNotice(describe(error));
    } else if (unsent()) {
      setNotice((shown) => shown || "Your message was not sent. Please send it again.");
    }
    setBusy(false);
  }

  /** @param {import("react").SyntheticEvent} event */
  function send(event) {
    event.preventDefault();
    // A second attempt needs the same ID, so that the client recognises it.
    const previous = unsent();
    const question = previous?.text === text ? previous : { id: chat.generateId(), text };
    sessionStorage.setItem(storageKey, JSON.stringify(question));
    chat.messages = messages.filter((message) => message.id !== question.id);
    show(chat.sendMessage({ id: question.id, parts: [{ type: "text", text }] }));
  }

  useEffect(() => {
    const disconnect = connect();
    setText(unsent()?.text ?? "");
    show(load());
    return disconnect;
  }, []);

  function onStop() {
    stop().then(
      () => setNotice("Stopped."),
      () => setNotice("The answer could not be stopped."),
    );
  }

  return (
    <form onSubmit={send}>
      <div id="log" role="log">
        {messages.map((m) => (
          <p key={m.id} className={m.role}>
            {textOf(m)}
            {m.metadata?.note && <small className="note" style={{ display: "block" }}>{m.metadata.note}</small>}
          </p>
        ))}
      </div>
      <p id="delivery" role="status">{delivery && !notice && `This answer was ${delivery}, without a second call of the model.`}</p>
      <p id="status" role="status">{status === "retrying" && "Waiting for the server…"}</p>
      <p id="error" role="alert">{notice}</p>
      <input id="text" aria-label="Message" autoComplete="off" required value={text} onChange={(e) => setText(e.target.value)} />
      <button id="send" disabled={busy}>Send</button>
      <button id="stop" type="button" disabled={!busy} onClick={onStop}>Stop</button>
      {onNewChat && <button id="new" type="button" onClick={onNewChat}>New chat</button>}
    </form>
  );
}
