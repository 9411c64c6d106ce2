/// <reference types="vite/client" />
import { createRoot } from "react-dom/client";
import { Conversation } from "./Conversation.jsx";
import "./chat.css";

const id = new URLSearchParams(location.search).get("chat") || "1";
const openNewChat = () => location.assign(`?chat=${Date.now()}`);

const root = /** @type {HTMLElement} */ (document.getElementById("root"));
createRoot(root).render(
  <Conversation key={id} id={id} headers={{ Authorization: "Bearer ann-token" }} onNewChat={openNewChat} />,
);
