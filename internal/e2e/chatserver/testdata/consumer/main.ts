// An empty project that uses the npm package of the browser client.
import { check, createClient, events, type Client, type ReqlockError } from "reqlock";

const client: Client = createClient({ stopURL: "http://127.0.0.1/stop", headers: async () => ({ Authorization: "token" }), fetch });
export const forAnSDK: typeof fetch = client.fetch;
export const isStopped = (error: ReqlockError) => error.code === "interrupted";
export const load = async () => (await client.fetch("/history").then(check)).json();
export async function show(print: (text: string) => void) {
  for await (const { event, data, id } of events(await createClient({ onStatus: print }).resume())) print(event + data + id);
}

// @ts-expect-error: the option is streamURL
createClient({ streamUrl: "/stream" });

console.log(String(await client.stop())); // No message is running, so the client sends nothing.
