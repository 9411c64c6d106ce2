import { check, createClient } from "/reqlock.js";

/**
 * @typedef {object} Order The type `view` of view.go.
 * @property {number} cents
 * @property {boolean} paid
 * @property {keyof typeof stateTexts} state
 * @property {string} [redirect]
 */

const stateTexts = {
  unpaid: "This order is not paid.",
  challenge: "This order is not paid, because 3-D Secure was not completed.",
  processing: "Waiting for the bank…",
  paid: "Paid.",
  refunded: "Refunded.",
};

const heading = /** @type {HTMLHeadingElement} */ (document.querySelector("h1"));
const status = /** @type {HTMLParagraphElement} */ (document.querySelector("#status"));
const form = /** @type {HTMLFormElement} */ (document.querySelector("form"));
const fields = /** @type {HTMLFieldSetElement} */ (document.querySelector("fieldset"));
const card = /** @type {HTMLSelectElement} */ (document.querySelector("#card"));

const orderID = new URLSearchParams(location.search).get("order") || "7";
const orderURL = `/orders/${encodeURIComponent(orderID)}`;
const euros = new Intl.NumberFormat("en", { style: "currency", currency: "EUR" });
const client = createClient({
  idempotent: true,
  headers: { Authorization: "Bearer ann-token" },
  onStatus(connection) {
    if (connection === "retrying") status.textContent = "The payment is not confirmed yet. Trying again…";
  },
});
let watching = new AbortController();

/**
 * @param {string} text
 * @param {{ canPay: boolean }} options
 */
function show(text, { canPay }) {
  status.textContent = text;
  form.hidden = !canPay;
  fields.disabled = false;
}

/** @param {Order} order */
function showOrder({ cents, state }) {
  heading.textContent = `Order ${orderID}: ${euros.format(cents / 100)}`;
  show(stateTexts[state], { canPay: state === "unpaid" || state === "challenge" });
}

/** The card may have been charged. Another click is still safe, because the order has only one intent. */
function showUnconfirmed() {
  show("The payment is not confirmed. Please try again. You will not be charged twice.", { canPay: true });
}

/** Shows the order until it is paid, with growing pauses. A payment from before a reload can still be running. */
async function watch() {
  watching.abort();
  watching = new AbortController();
  const { signal } = watching;
  try {
    for (let pause = 1000; !signal.aborted; pause *= 1.5) {
      const response = await client.fetch(orderURL, { signal });
      if (response.status === 404) return show("This order does not exist.", { canPay: false });
      await check(response);
      /** @type {Order} */
      const order = await response.json();
      signal.throwIfAborted();
      showOrder(order);
      if (order.paid) return;
      await new Promise((resolve) => setTimeout(resolve, pause));
    }
  } catch {
    if (!signal.aborted) showUnconfirmed();
  }
}

async function pay() {
  watching.abort();
  fields.disabled = true;
  status.textContent = "Paying…";
  const response = await client.fetch(`${orderURL}/pay`, { method: "POST", body: new URLSearchParams({ card: card.value }) });
  switch (response.status) {
    case 402:
      return show("The card was declined. Please try another card.", { canPay: true });
    case 409: // Another payment is running.
      return watch();
    case 410:
      return show("This order is already paid.", { canPay: false });
  }
  await check(response);
  /** @type {Order} */
  const order = await response.json();
  if (order.redirect) location.assign(order.redirect);
  else if (order.paid) showOrder(order);
  else await watch();
}

form.addEventListener("submit", (event) => {
  event.preventDefault();
  pay().catch(showUnconfirmed);
});
addEventListener("pageshow", watch); // This event also follows the Back button.
