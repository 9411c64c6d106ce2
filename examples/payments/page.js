import { check, createClient } from "/reqlock.js";

/**
 * @typedef {object} Order The type `view` of view.go.
 * @property {number} cents
 * @property {boolean} paid
 * @property {keyof typeof stateTexts} state
 * @property {string} [redirect]
 * @property {string} [reason]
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

const query = new URLSearchParams(location.search);
const orderID = query.get("order") || "7";
const orderURL = `/orders/${encodeURIComponent(orderID)}`;
const euros = new Intl.NumberFormat("en", { style: "currency", currency: "EUR" });
const client = createClient({
  idempotent: true,
  headers: { Authorization: "Bearer ann-token" },
  onStatus(connection) {
    if (connection === "retrying") status.textContent = "The payment is not confirmed yet. Trying again…";
  },
});
const stripe = form.dataset.publishableKey ? window.Stripe?.(form.dataset.publishableKey) : undefined;
const cardElement = stripe?.elements().create("card", { style: { base: { fontSize: "16px" } } });
cardElement?.mount("#card");
let card = query.get("card") ?? ""; // The ID of the last card. The URL has it after 3-D Secure.
let watching = new AbortController();

/**
 * @param {string} text
 * @param {{ canPay: boolean, tone?: string }} options The style sheet gives a colour to some tones.
 */
function show(text, { canPay, tone = "" }) {
  status.textContent = text;
  status.className = tone;
  form.hidden = !canPay;
  form.ariaBusy = "false";
}

/** @param {Order} order */
function showOrder({ cents, state, reason }) {
  heading.textContent = `Order ${orderID}: ${euros.format(cents / 100)}`;
  show(reason || stateTexts[state], { canPay: state === "unpaid" || state === "challenge", tone: reason ? "declined" : state });
}

/** The card may have been charged. Another click is still safe, because the order has only one intent. */
function showUnconfirmed() {
  show("The payment is not confirmed. Please try again. You will not be charged twice.", { canPay: true, tone: "processing" });
}

/** Shows the order until it is paid, with growing pauses. A payment from before a reload can still be running. */
async function watch() {
  watching.abort();
  watching = new AbortController();
  const { signal } = watching;
  try {
    for (let pause = 1000; !signal.aborted; pause *= 1.5) {
      const response = await client.fetch(`${orderURL}?card=${encodeURIComponent(card)}`, { signal });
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

/** Returns the ID of a PaymentMethod, or an error for the payer. The card's number goes only to Stripe. */
async function readCard() {
  if (!form.dataset.publishableKey) return { id: String(new FormData(form).get("card")) };
  if (!stripe || !cardElement) return { error: "The card form could not be loaded. Please reload the page." };
  const { paymentMethod, error } = await stripe.createPaymentMethod({ type: "card", card: cardElement });
  return { id: paymentMethod?.id, error: error?.message };
}

async function pay() {
  watching.abort();
  show("Paying…", { canPay: true, tone: "processing" });
  form.ariaBusy = "true"; // A disabled button would lose the keyboard's focus.
  const { id, error } = await readCard();
  if (!id) return show(error || "The card could not be read.", { canPay: true, tone: "declined" });
  card = id;
  const response = await client.fetch(`${orderURL}/pay`, { method: "POST", body: new URLSearchParams({ card }) });
  switch (response.status) {
    case 402:
      return show((await response.json()).reason || "The card was declined. Please try another card.", { canPay: true, tone: "declined" });
    case 422:
      return show((await response.json()).reason || "The payment was rejected. Please contact the shop.", { canPay: true, tone: "declined" });
    case 409: // Another payment is running.
      return watch();
    case 410:
      return show("This order is already paid.", { canPay: false, tone: "paid" });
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
  if (form.ariaBusy !== "true") pay().catch(showUnconfirmed);
});
addEventListener("pageshow", watch); // This event also follows the Back button.
