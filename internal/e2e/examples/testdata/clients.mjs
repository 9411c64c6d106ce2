// This server keeps one browser client for each name. A POST stands for a click on the payment form, and a DELETE
// for a reload. The response has the state of the order, the service's error message, or the code of a denial.
import { createServer } from "node:http";
import { check, createClient } from "../../../../browser/reqlock.js";

const clients = new Map();
const server = createServer(async (request, response) => {
  const { name, user, url, card } = Object.fromEntries(new URL(request.url, "http://localhost").searchParams);
  if (!clients.has(name)) {
    const client = createClient({ idempotent: true, headers: { Authorization: `Bearer ${user}-token` } });
    clients.set(name, { client, page: new AbortController() });
  }
  const { client, page } = clients.get(name);
  if (request.method === "DELETE") {
    page.abort(new Error("reloaded"));
    clients.delete(name);
    return response.end();
  }
  try {
    const result = await check(await client.fetch(url, { method: "POST", body: new URLSearchParams({ card }), signal: page.signal }));
    response.end((await result.json()).state);
  } catch ({ code, message }) {
    response.end(code === "bad_response" ? message : code);
  }
});
server.keepAliveTimeout = 0; // Otherwise a request can meet a closing connection.
server.listen(0, "127.0.0.1", () => console.log(`serving on 127.0.0.1:${server.address().port}`));
