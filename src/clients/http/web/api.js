// The client of the node's HTTP API.
//
// Once the node has exited, another local account can bind its port. The page therefore
// authenticates the server before every request, and never loads code after startup.

import { randomBytes, toHex, utf8 } from "./bytes.js";
import { element } from "./dom.js";
import { expiry, token } from "./location.js";

const TIMEOUT_MS = 30_000;

/**
 * Rejects unless the server knows the token (HMAC challenge-response). The signed text includes the
 * port, so an impostor cannot relay the challenge to a real node.
 */
async function authenticateServer(options) {
  if (1000 * expiry < Date.now()) {
    throw new Error("this address has expired: `dlc dashboard` prints a new one");
  }
  const nonce = toHex(randomBytes(16));
  const port = location.port || (location.protocol === "http:" ? 80 : 443);
  const algorithm = { name: "HMAC", hash: "SHA-256" };
  const key = await crypto.subtle.importKey("raw", utf8(token), algorithm, false, ["sign"]);
  const expected = toHex(await crypto.subtle.sign("HMAC", key, utf8(`${port} ${nonce}`)));
  const response = await fetch(`/api/proof?nonce=${nonce}&expiry=${expiry ?? ""}`, options);
  const body = await response.json().catch(() => null);
  if (!body?.proofs?.includes?.(expected)) {
    throw new Error("the server does not know this token: `dlc dashboard` prints a new one");
  }
}

/**
 * Sends a request to `/api/PATH`, and rejects on an error status. Every request uses a new
 * connection, so the server is authenticated each time.
 */
async function send(path, method, priority = "auto") {
  const options = { signal: AbortSignal.timeout(TIMEOUT_MS), priority };
  if (token) await authenticateServer(options);
  const headers = token ? { Authorization: `Bearer ${token}` } : {};
  const response = await fetch(`/api/${path}`, { ...options, method, headers });
  if (response.ok) return response;
  // A response to HEAD has no body, so repeat the request as GET to learn the error.
  if (method === "HEAD") return send(path, "GET");
  const text = await response.text();
  const { error, code } = text.startsWith("{") ? JSON.parse(text) : { error: text };
  throw Object.assign(new Error(error), { code });
}

/** Requests `/api/PATH`, and resolves with the parsed JSON. */
export async function request(path, { method = "GET" } = {}) {
  return (await send(path, method)).json();
}

/** Resolves with a `data:` URL of the JPEG at `/api/PATH`. An `img` element sends no token. */
export async function requestImage(path) {
  // The status must not wait behind the images of a page.
  const bytes = new Uint8Array(await (await send(path, "GET", "low")).arrayBuffer());
  const binary = Array.from(bytes, (byte) => String.fromCharCode(byte)).join("");
  return `data:image/jpeg;base64,${btoa(binary)}`;
}

/** Saves `/api/PATH` as the file `name`. The browser streams it, because it may be huge. */
export async function download(path, name) {
  await send(path, "HEAD");
  const href = new URL(`/api/${path}`, location.href);
  href.searchParams.set("token", token);
  element("a", { href, download: name }).click();
}
