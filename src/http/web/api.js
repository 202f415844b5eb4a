// The client of the node's HTTP API.
//
// Once the node has exited, another local account can bind its port. The page therefore
// authenticates the server before every request, and never loads code after startup.

import { randomBytes, toHex, utf8 } from "./bytes.js";

/** The access token from the page's URL, if it has one. */
const token = /[?#]token=(\w+)/.exec(location.href)?.[1];

// A reload does not send the fragment. With HTTPS, the certificate protects the token instead.
if (token && location.protocol === "http:") {
  history.replaceState(null, "", `${location.pathname}#token=${token}`);
}
// The user has pasted a URL with a new token.
addEventListener("hashchange", () => location.reload());

/**
 * Rejects unless the server knows the token (HMAC challenge-response). The signed text includes the
 * port, so an impostor cannot relay the challenge to a real node.
 */
async function authenticateServer(signal) {
  const nonce = toHex(randomBytes(16));
  const port = location.port || (location.protocol === "http:" ? 80 : 443);
  const algorithm = { name: "HMAC", hash: "SHA-256" };
  const key = await crypto.subtle.importKey("raw", utf8(token), algorithm, false, ["sign"]);
  const expected = toHex(await crypto.subtle.sign("HMAC", key, utf8(`${port} ${nonce}`)));
  const response = await fetch(`/api/proof?nonce=${nonce}`, { signal });
  const body = await response.json().catch(() => null);
  if (!body?.proofs?.includes?.(expected)) {
    throw new Error("the server does not know this token: see `token` in its data directory");
  }
}

/**
 * Gets `/api/PATH`, and resolves with the parsed JSON. Every request uses a new connection, so the
 * server is authenticated each time.
 */
export async function request(path, signal) {
  if (token) await authenticateServer(signal);
  const headers = token ? { Authorization: `Bearer ${token}` } : {};
  const response = await fetch(`/api/${path}`, { signal, headers });
  if (response.ok) return response.json();
  const text = await response.text();
  throw new Error(text.startsWith("{") ? JSON.parse(text).error : text);
}
