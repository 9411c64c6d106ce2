// The page of the chat guide's component. With ?chat=script or ?chat=tools, a test controls window.chat instead.
import { Chat, useChat } from "@ai-sdk/react";
import { DefaultChatTransport, lastAssistantMessageIsCompleteWithToolCalls } from "ai";
import { StrictMode } from "react";
import { flushSync } from "react-dom";
import { createRoot } from "react-dom/client";
import { createClient } from "reqlock";
import { Conversation } from "../../../../examples/chat/react/Conversation.jsx";
import { openChat, textOf } from "../../../../examples/chat/react/chat.js";

// openToolChat has a tool that runs in the browser. The guide's server has no tools.
function openToolChat() {
  const chat = new Chat({
    transport: new DefaultChatTransport({ api: "/tools", fetch: createClient().fetch }),
    sendAutomaticallyWhen: lastAssistantMessageIsCompleteWithToolCalls,
    onToolCall: ({ toolCall }) => void chat.addToolOutput({ tool: toolCall.toolName, toolCallId: toolCall.toolCallId, output: "sunny" }),
  });
  return { chat };
}

function Transcript() {
  const { messages, error } = useChat({ chat: window.chat });
  return (
    <>
      <div id="log">{messages.map((m) => <p key={m.id}>{textOf(m)}</p>)}</div>
      <p id="error">{error?.message}</p>
    </>
  );
}

const id = new URLSearchParams(location.search).get("chat");
const headers = { Authorization: "Bearer ann-token" };
if (id === "script") Object.assign(window, openChat(id, { headers }));
if (id === "tools") Object.assign(window, openToolChat());

const openNewChat = () => location.assign("?chat=new");
const root = createRoot(document.getElementById("root"));
const show = (page) => flushSync(() => root.render(<StrictMode>{page}</StrictMode>));
window.render = (headers) => show(window.chat ? <Transcript /> : <Conversation id={id} headers={headers} onNewChat={openNewChat} />);
window.unmount = () => show(null);
window.render(headers);
