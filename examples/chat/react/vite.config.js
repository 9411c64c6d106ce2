import react from "@vitejs/plugin-react";
import { defineConfig } from "vite";

/**
 * If the service aborts a response, Vite keeps the browser's connection open. The page would then wait for 30 seconds.
 * @param {import("vite").HttpProxy.ProxyServer} proxy
 */
function forwardAborts(proxy) {
  proxy.on("proxyRes", (proxyRes, _request, response) => proxyRes.on("error", () => response.destroy()));
}

export default defineConfig({
  plugins: [react()],
  server: { proxy: { "/chats": { target: "http://localhost:8080", configure: forwardAborts } } },
});
