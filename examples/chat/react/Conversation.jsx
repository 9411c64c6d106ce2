import { useChat } from "@ai-sdk/react";
import { useEffect, useRef, useState } from "react";
import { openChat, textOf } from "./chat.js";

export function Conversation({ id, headers }) {
  const [text, setText] = useState("");
  const [busy, setBusy] = useState(true);
  const [notice, setNotice] = useState("");
  const [status, onStatus] = useState("connected");
  const latest = useRef(headers); // A token can change between renders.
  useEffect(() => {
    latest.current = headers;
  });
  const getHeaders = () => (typeof latest.current === "function" ? latest.current() : latest.current);
  const [{ chat, connect, stop, load }] = useState(() => openChat(id, { headers: getHeaders, onStatus, onHistory }));
  const { messages } = useChat({ chat });

  // A question stays in the field, also after a reload, until the history has it.
  const storageKey = `unsent:${id}`;
  const unsent = () => JSON.parse(sessionStorage.getItem(storageKey));
  function onHistory(saved) {
    const question = unsent();
    if (!saved.some((message) => message.id === question?.id)) return;
    setText((typed) => (typed === question.text ? "" : typed));
    sessionStorage.removeItem(storageKey);
  }

  async function show(request) {
    setBusy(true);
    setNotice("");
    const error = await request.then(() => chat.error, (error) => error);
    if (error?.name === "AbortError") return;
    if (error?.code === "network" || error?.code === "stream_gone") return show(load());
    if (error) {
      const texts = { interrupted: "Stopped.", insufficient_quota: error.message, bad_response: error.message };
      setNotice(texts[error.code] ?? "The answer failed. Please try again.");
    } else if (unsent()) {
      setNotice((shown) => shown || "Your message was not sent. Please send it again.");
    }
    setBusy(false);
  }

  function send(event) {
    event.preventDefault();
    // A second attempt needs the same ID, so that the client recognises it.
    const question = unsent()?.text === text ? unsent() : { id: chat.generateId(), text };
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

  const onStop = () => stop().then(() => setNotice("Stopped."), () => setNotice("The answer could not be stopped."));
  return (
    <form onSubmit={send}>
      <div id="log" role="log">{messages.map((m) => <p key={m.id} className={m.role}>{textOf(m)}</p>)}</div>
      <p id="status" role="status">{status === "retrying" && "Waiting for the server…"}</p>
      <p id="error" role="alert">{notice}</p>
      <input id="text" aria-label="Message" autoComplete="off" required value={text} onChange={(e) => setText(e.target.value)} />
      <button id="send" disabled={busy}>Send</button>
      <button id="stop" type="button" disabled={!busy} onClick={onStop}>Stop</button>
    </form>
  );
}
