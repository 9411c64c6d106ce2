export const headers = { Authorization: "Bearer ann-token" }; // Replace this with your login.
export const chatID = new URLSearchParams(location.search).get("chat") || "1";
export const urlOf = (/** @type {string} */ id) => `/chats/${encodeURIComponent(id)}`;
export const newID = () => crypto.getRandomValues(new Uint32Array(4)).join("-"); // randomUUID needs HTTPS.

/** The server's tag for this page's user. It is empty until the first response. */
export let userTag = "";

/** Returns a key for sessionStorage. The tab's next user has other keys. @param {string} id the chat @param {"unsent" | "seen"} part */
export const storageKey = (id, part) => `${userTag}${urlOf(id)}/${part}`;

/** Hides the page and reloads it, because another user can have logged in. */
export function restart() {
  document.body.hidden = true;
  window.onbeforeunload = null;
  location.reload();
}

/** Waits for ms, or until the signal is aborted. @param {number} ms @param {AbortSignal} [signal] @returns {Promise<unknown>} */
export const sleep = (ms, signal) => new Promise((resolve) => {
  setTimeout(resolve, signal?.aborted ? 0 : ms);
  signal?.addEventListener("abort", resolve);
});

/**
 * The status is 0 if no usable response has arrived. error and code are the server's reason for a 4xx.
 * @template Body @typedef {{ status: number, body?: Body, error?: string, code?: string }} Reply
 */

/** Makes one attempt. @template Body @param {string} url @param {RequestInit} [init] @returns {Promise<Reply<Body>>} */
export async function request(url, init) {
  try {
    const tagged = new Headers(headers);
    tagged.set("User-Tag", userTag);
    const response = await fetch(url, { headers: tagged, signal: AbortSignal.timeout(10_000), ...init });
    const { status } = response;
    userTag ||= response.headers.get("User-Tag") ?? "";
    if (status === 412 && !document.body.hidden) restart(); // A second reload would cancel a slow one.
    if (status === 204 || status >= 500) return { status };
    const body = await response.json();
    if (response.ok) return { status, body };
    return { status, error: body.error?.message ?? "The server has rejected the request.", code: body.error?.code };
  } catch {
    return { status: 0 };
  }
}
