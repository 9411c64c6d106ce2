// This file sends the user's inputs, and keeps each one until the chat shows it.
import { chatID, newID, request, sleep, urlOf } from "./api.js";
import { allTurns, awaitedCall, chat, leaveRun } from "./chat.js";

/**
 * @typedef {object} Input
 * @property {"message" | "approve" | "refuse" | "stop"} kind
 * @property {string} id
 * @property {string} [text]
 * @property {string} [lastMessage]
 * @property {"pending" | "stored" | "held" | "lost"} [state] A held or lost input waits for the user's click.
 * @property {boolean} [posted] whether a request has left, so that the server may have the input
 * @property {boolean} [bypassed] whether a later message was sent while this input was held
 */

// All in milliseconds. A Stop races with the next tool, so its attempts are frequent.
const stopRetries = { pause: 200, timeout: 3_000, total: 600_000 };
const otherRetries = { pause: 1_000, timeout: 20_000, total: 120_000 };
const rejections = [400, 403, 409, 413, 422];

const senderID = (/** @type {string} */ turnID) => turnID.replace("message:", "");

export class Outbox {
  /** @type {AbortController | undefined} */
  #delivery;

  /**
   * @param {Input[]} inputs the inputs from before a reload
   * @param {{ onChange: () => void, onResponse: (input: Input, rejection?: string) => void }} listener
   */
  constructor(inputs, listener) {
    this.inputs = inputs;
    this.listener = listener;
    for (const input of inputs) if (!input.state) Object.assign(input, { state: "held", posted: true }); // from the page of 0.30.0
    this.#hold(inputs.filter(({ kind }) => kind !== "stop")); // Only a Stop is safe without a new click.
  }

  get hasStop() {
    return this.inputs.some(({ kind, state }) => kind === "stop" && state !== "held");
  }

  /** @param {Input} input */
  send(input) {
    this.inputs = this.inputs.filter(({ id }) => id !== input.id);
    if (input.kind === "message") for (const other of this.inputs) other.bypassed ||= other.state === "held";
    this.inputs.push({ ...input, state: "pending", bypassed: false });
    this.flush();
  }

  /** Sends a Stop immediately. It replaces all decisions, and holds back the messages that are not stored yet. */
  stop() {
    const messages = this.inputs.filter(({ kind }) => kind === "message");
    const lastKnown = allTurns().filter(({ kind }) => kind === "message").at(-1);
    const lastPosted = messages.filter(({ posted, bypassed }) => posted && !bypassed).at(-1);
    const lastMessage = lastPosted?.id ?? (lastKnown && senderID(lastKnown.id));

    leaveRun(); // Otherwise a retry of /run could start a tool before the Stop arrives.
    this.#delivery?.abort();
    this.#hold(messages);
    this.inputs = messages;
    this.send({ kind: "stop", id: newID(), lastMessage });
  }

  /** @param {string} id */
  remove(id) {
    this.inputs = this.inputs.filter((input) => input.id !== id);
    this.listener.onChange();
  }

  /** Offers the messages among these turns again. @param {import("./chat.js").Turn[]} turns */
  addLost(turns) {
    const messages = turns.filter(({ kind }) => kind === "message");
    for (const { id, text } of messages.reverse()) this.inputs.unshift({ kind: "message", id: senderID(id), text, state: "lost" });
  }

  /** Removes the inputs that the chat shows. @param {Input[]} storedBefore the inputs that were stored before the chat was read */
  settle(storedBefore) {
    const ids = new Set(allTurns().map(({ id }) => id));
    for (const input of this.inputs) {
      const isDecision = input.kind === "approve" || input.kind === "refuse";
      if (isDecision && input.state === "pending") continue; // Only the response shows whether another decision came first.
      const isShown = isDecision ? awaitedCall()?.id !== input.id : ids.has(`${input.kind}:${input.id}`);
      if (!isShown && !storedBefore.includes(input)) continue;

      if (!isShown && input.kind === "message") Object.assign(input, { state: "lost", posted: false });
      else this.remove(input.id);

      const sparedWork = input.kind === "stop" && !isShown && ["working", "approval"].includes(chat.status) && allTurns().at(-1)?.kind !== "stop";
      if (sparedWork) this.listener.onResponse(input, "The Stop has not ended the work on a newer message.");

      // If the message that a Stop names is missing now, the server will reject its ID for good.
      const vetoed = this.inputs.find(({ id, state }) => id === input.lastMessage && state === "held");
      if (vetoed && !ids.has(`message:${vetoed.id}`)) Object.assign(vetoed, { id: newID(), posted: false });
    }
  }

  /** Sends the pending inputs one after another, so that a retry cannot change their order. */
  async flush() {
    this.listener.onChange();
    const input = this.inputs.find(({ state }) => state === "pending");
    if (!input || this.#delivery) return;

    this.#delivery = new AbortController();
    await this.#deliver(input, this.#delivery.signal);
    this.#delivery = undefined;
    this.flush();
  }

  /** Repeats a request until the server stores or rejects the input. @param {Input} input @param {AbortSignal} overtaken */
  async #deliver(input, overtaken) {
    const { kind, id, text, lastMessage } = input;
    const { pause, timeout, total } = kind === "stop" ? stopRetries : otherRetries;
    const body = JSON.stringify({ kind, id, text, lastMessage });
    input.posted = true;
    this.listener.onChange();

    for (const deadline = Date.now() + total; Date.now() < deadline; ) {
      const signal = AbortSignal.any([overtaken, AbortSignal.timeout(timeout)]);
      const { status, error } = await request(`${urlOf(chatID)}/inputs`, { method: "POST", body, signal });
      const isRepeatedStop = kind === "stop" && status === 422; // A pod of 0.30.0 responds like that.
      if (status === 204 || isRepeatedStop) {
        input.state = "stored";
        return this.listener.onResponse(input);
      }
      if (rejections.includes(status)) {
        this.remove(id);
        return this.listener.onResponse(input, error);
      }

      await sleep(pause, overtaken);
      if (overtaken.aborted || !this.inputs.includes(input)) return;
    }
    this.#hold(this.inputs);
  }

  /** @param {Input[]} inputs */
  #hold(inputs) {
    for (const input of inputs) if (input.state === "pending") input.state = "held";
  }
}
