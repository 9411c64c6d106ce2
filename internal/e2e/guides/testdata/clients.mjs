// This server keeps one browser client for each name. A request stands for a click on the payment
// form. The response has the text that the form shows, or the code of a denial.
import { createServer } from "node:http";
import { check, createClient } from "../../../../browser/reqlock.js";

const clients = new Map();
const server = createServer(async (request, response) => {
  const { name, user, url, card } = Object.fromEntries(new URL(request.url, "http://localhost").searchParams);
  if (!clients.has(name)) clients.set(name, createClient({ idempotent: true, headers: { Authorization: `Bearer ${user}-token` } }));
  try {
    await check(await clients.get(name).fetch(url, { method: "POST", body: new URLSearchParams({ card }) }));
    response.end("Paid.");
  } catch ({ code, message }) {
    response.end(code === "bad_response" ? message : code);
  }
});
server.keepAliveTimeout = 0; // Otherwise a request can meet a closing connection.
server.listen(0, "127.0.0.1", () => console.log(`serving on 127.0.0.1:${server.address().port}`));
