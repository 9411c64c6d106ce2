import { chat } from "/page/api.js";
import { checkStatus } from "/page/status.js";
import { answering, explain, failureOf, ownRun, seconds, tally, timing } from "/page/words.js";

// The demo model quotes the question, so a short question keeps a scene short.
const questions = [
  "Why is the sky blue?",
  "Why is the grass green?",
  "How deep is the sea?",
  "How far is the moon?",
  "What do wild bees eat?",
];

// What each button sends, as [user, session, question] of each tab. Browsers open
// six connections to a server: more tabs than that would wait in the browser.
const races = {
  twice: [["alice", "tabs", 0], ["alice", "tabs", 0]],
  same: [["alice", "tabs", 0], ["alice", "tabs", 1]],
  crowd: [0, 1, 2, 3, 4].map((i) => ["alice", "tabs", i]),
  users: [["alice", "tabs", 0], ["bob", "tabs", 1]],
};

// race sends from several tabs at the same moment and shows their progress.
export async function race(name, model) {
  const buttons = document.querySelectorAll("[data-race]");
  if (buttons[0].ariaDisabled === "true") return;
  for (const b of buttons) {
    b.ariaDisabled = "true"; // A disabled button would lose the focus.
    b.classList.toggle("primary", b.getAttribute("data-race") === name);
  }

  const tabs = races[name].map(([user, session, i], n) => new Tab(n + 1, user, session, questions[i]));
  document.getElementById("tabs").replaceChildren(...tabs.map((t) => t.element));

  const start = performance.now();
  let over = false;
  const draw = () => {
    const now = performance.now() - start;
    const end = Math.max(...tabs.map((t) => t.ended ?? now), 1);
    for (const t of tabs) t.draw(now, end);
    drawSum(tabs);
    if (!over) requestAnimationFrame(draw);
  };
  requestAnimationFrame(draw);
  await Promise.all(tabs.map((t) => t.run(start, model)));
  over = true;
  draw();
  for (const b of buttons) b.ariaDisabled = null;
}

// drawSum counts the answers that have started, so a saving appears before they end.
function drawSum(tabs) {
  const text = tabs.some((t) => t.role || t.failure) ? tally(tabs) : "";
  const sum = document.getElementById("sum");
  if (sum.textContent !== text) sum.textContent = text;
}

class Tab {
  constructor(number, user, session, question) {
    this.user = user;
    this.session = session;
    this.question = question;
    this.element = document.createElement("article");
    this.element.className = "tab";
    const title = this.add("h3", `Tab ${number} `);
    const who = document.createElement("span");
    who.textContent = `${user}, session “${session}”`;
    title.append(who);
    this.add("p", question, "question");
    this.answer = this.add("p", "", "answer");
    const bar = this.add("div", "", "bar");
    this.waiting = bar.appendChild(document.createElement("i"));
    this.answering = bar.appendChild(document.createElement("i"));
    this.status = this.add("p", "", "status");
    this.status.setAttribute("role", "status");
  }

  add(tag, text, className = "") {
    const el = document.createElement(tag);
    el.textContent = text;
    el.className = className;
    this.element.append(el);
    return el;
  }

  async run(start, model) {
    const elapsed = () => performance.now() - start;
    let first = 0;
    let finishReason = "";
    try {
      // Without the client, the tabs show each rejection and send no Idempotency-Key.
      await chat({
        user: this.user,
        session: this.session,
        model,
        messages: [{ role: "user", content: this.question }],
        onStart: (role) => {
          this.role = role;
          this.started = elapsed();
        },
        onToken: (token) => {
          if (token) first ||= elapsed();
          this.answer.textContent += token;
        },
        onFinish: (reason) => {
          finishReason = reason;
        },
      });
      this.ended = elapsed();
      this.done = timing(this.role, this.started, first, this.ended, finishReason);
    } catch (err) {
      this.ended = elapsed();
      this.failure = failureOf(err);
      this.done = explain(err);
      checkStatus();
    }
  }

  // draw shows the state at a time, on an axis that ends at end.
  draw(now, end) {
    const until = this.ended ?? now;
    const waited = this.started ?? until;
    const mark = this.failure ? 3 : 0; // minimum width of the red part, in percent
    this.waiting.className = "waiting";
    this.answering.className = this.failure ? "refused" : ownRun(this.role) ? "answering" : "joined";
    this.waiting.style.width = `${Math.max(0, (100 * waited) / end - mark)}%`;
    this.answering.style.width = `${Math.max(mark, (100 * (until - waited)) / end)}%`;
    const status = this.done ?? (this.started === undefined ? `waiting… ${seconds(now)}` : answering(this.role));
    if (this.status.textContent !== status) this.status.textContent = status;
    this.element.dataset.state = this.done ? (this.failure ? "refused" : "done") : this.started === undefined ? "waiting" : "answering";
  }
}
