import { chat, ChatError, ConnectionError, newID, stop, stopOwn } from "/page/api.js";
import { costNote, priced } from "/page/budget.js";
import { answering, explain, timing } from "/page/words.js";

// newTurn returns the stored form of a question and its answer. The state is
// running, complete, failed or disconnected. A disconnected turn can continue.
export function newTurn(question, model) {
  return { id: newID(), question, model, sent: false, answer: "", lastEventID: "", state: "running", note: "" };
}

// A Message receives the answer of a conversation's last turn. It calls onChange
// after each change to that turn.
export class Message {
  #controller = new AbortController();
  #begun = false; // whether a response is arriving
  #stopped = ""; // status text after a click on Stop

  constructor({ user, session, turns }, onChange) {
    this.turn = turns.at(-1);
    this.onChange = onChange;
    const { id, model, sent, lastEventID } = this.turn;
    this.request = { user, session, id, model, sent, lastEventID, messages: history(turns) };
  }

  async run() {
    this.#update({ state: "running", sent: true, note: this.turn.lastEventID ? "reconnecting…" : "waiting for the lock…" });
    try {
      this.#update({ state: "complete", note: await this.#receive() });
    } catch (err) {
      // Some browsers fail the request when a reload begins, so that error is not final.
      const state = err instanceof ConnectionError && !this.#stopped ? "disconnected" : "failed";
      this.#update({ state, note: this.#stopped || explain(err) });
    }
  }

  // receive resolves to the note of the complete answer.
  async #receive() {
    const { turn } = this;
    if (turn.answer && !turn.lastEventID) throw new ChatError("The server could not store this answer, so it cannot be resumed.");
    const start = performance.now();
    let role = "";
    let waited = 0;
    let first = 0;
    await chat({
      ...this.request,
      signal: this.#controller.signal,
      onStart: (from) => {
        this.#begun = true;
        role = from;
        waited = performance.now() - start;
        this.#update({ note: answering(role) });
      },
      onToken: (token, lastEventID) => {
        if (token) first ||= performance.now() - start;
        this.#update({ answer: turn.answer + token, lastEventID });
      },
      onUsage: priced ? (usage) => this.#update({ usage }) : undefined,
      onReconnect: () => {
        this.#begun = false;
        this.#update({ note: "reconnecting…" });
      },
    });
    return timing(role, waited, first, performance.now() - start) + costNote(role, turn);
  }

  // stop interrupts the answer on the server, because a disconnect does not end it.
  // Without a response, the running answer can be another tab's, which must continue.
  async stop() {
    const again = this.#stopped;
    this.#stopped ||= "stopped";
    if (!this.#begun) {
      // If this fails, the answer runs to its end without a reader.
      stopOwn({ ...this.request, signal: AbortSignal.timeout(300_000) }).catch(() => {});
    } else if (!again) {
      try {
        await stop({ ...this.request, signal: AbortSignal.timeout(3000) });
      } catch {
        this.#stopped = "stopped in this tab; other tabs may still receive the answer";
      }
    }
    this.#controller.abort();
  }

  #update(change) {
    Object.assign(this.turn, change);
    this.onChange();
  }
}

// history returns the messages for the model: the complete turns and the last question.
function history(turns) {
  const earlier = turns.filter((turn) => turn.state === "complete").flatMap((turn) => [
    { role: "user", content: turn.question },
    { role: "assistant", content: turn.answer },
  ]);
  return [...earlier, { role: "user", content: turns.at(-1).question }];
}
