import { usage } from "/page/api.js";
import { ownRun } from "/page/words.js";

const balance = document.getElementById("balance");
const every = 2000; // ms; other tabs spend too, and a charge arrives just after its answer

// priced reports whether the server has prices.
export const priced = balance !== null;

let prices = null;
let timer = 0;
let request = new AbortController();

// checkBalance shows the user's balance now and then periodically. A hidden page does not poll.
export async function checkBalance() {
  clearTimeout(timer);
  request.abort(); // The pending response may belong to another user.
  if (!priced || document.hidden) return;
  request = new AbortController();
  const { signal } = request;
  const report = await usage({ user: document.getElementById("user").value.trim(), signal }).catch(() => null);
  if (signal.aborted) return;
  prices = report?.prices_micros ?? prices;
  balance.textContent = report?.cost_micros ? describe(report.cost_micros) : "The balance is unavailable.";
  timer = setTimeout(checkBalance, every);
}

document.addEventListener("visibilitychange", checkBalance);

function describe({ used, left }) {
  return `This month: ${money(used)} spent${left === null ? "" : `, ${money(left)} left`}.`;
}

// costNote returns the cost of a complete answer as the end of its note, or "" if it is unknown.
// The server charges after the last event, so the page applies the prices to the reported tokens.
export function costNote(role, { model, usage: tokens }) {
  const price = prices?.[model];
  if (!price || !tokens) return "";
  if (!ownRun(role)) return ", no extra cost";
  const read = tokens.prompt_tokens_details?.cached_tokens ?? tokens.cache_read_input_tokens ?? 0;
  const written = tokens.prompt_tokens_details?.cache_write_tokens ?? tokens.cache_creation_input_tokens ?? 0;
  const output = tokens.total_tokens ? tokens.total_tokens - tokens.prompt_tokens : tokens.completion_tokens;
  const sum =
    (tokens.prompt_tokens - read - written) * price.input +
    read * (price.cache_read ?? price.input) +
    written * (price.cache_write ?? price.input) +
    output * price.output;
  return sum >= 0 ? `, cost ${money(Math.ceil(sum / 1e6))}` : "";
}

function money(micros) {
  return (micros / 1e6).toFixed(6).replace(/0{1,4}$/, "");
}
