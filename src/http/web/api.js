// The client of the node's HTTP API.
//
// Once the node has exited, another local account can bind its port. The page therefore
// authenticates the server before every request, and never loads code after startup.

import { randomBytes, toHex, utf8 } from "./bytes.js";

/** The access token from the page's URL, if it has one. */
export const token = /[?#]token=(\w+)/.exec(location.href)?.[1];

// A reload does not send the fragment. With HTTPS, the certificate protects the token instead.
if (token && location.protocol === "http:") {
  history.replaceState(null, "", `${location.pathname}#token=${token}`);
}
// The user has pasted a URL with a new token.
addEventListener("hashchange", () => location.reload());

/** An error response. It has the fields of the JSON body, such as `code`. */
class ApiError extends Error {
  constructor(status, body) {
    super(body.error);
    Object.assign(this, body, { status });
  }
}

/**
 * Rejects unless the server knows the token (HMAC challenge-response). The signed text includes the
 * port, so an impostor cannot relay the challenge to a real node.
 */
export async function authenticateServer(signal) {
  const nonce = toHex(randomBytes(16));
  const port = location.port || (location.protocol === "http:" ? 80 : 443);
  const algorithm = { name: "HMAC", hash: "SHA-256" };
  const key = await crypto.subtle.importKey("raw", utf8(token), algorithm, false, ["sign"]);
  const expected = toHex(await crypto.subtle.sign("HMAC", key, utf8(`${port} ${nonce}`)));
  const response = await fetch(`/api/proof?nonce=${nonce}`, { signal });
  const body = await response.json().catch(() => null);
  if (!body?.proofs?.includes?.(expected)) {
    throw new ApiError(401, { error: "this link has expired: `dlc page` prints a new one" });
  }
}

/**
 * Calls `/api/PATH`, and resolves with the parsed JSON or a JPEG blob. Every request uses a new
 * connection, so the server is authenticated each time.
 */
export async function request(path, body, { method = "POST", signal } = {}) {
  if (token) await authenticateServer(signal);
  else if (method === "POST") throw new ApiError(401, { error: "this link has no token" });
  const headers = token ? { Authorization: `Bearer ${token}` } : {};
  const response = await fetch(`/api/${path}`, { method, body, signal, headers });
  if (response.ok) {
    const isImage = response.headers.get("Content-Type") === "image/jpeg";
    return isImage ? response.blob() : response.json();
  }
  const text = await response.text();
  throw new ApiError(response.status, text.startsWith("{") ? JSON.parse(text) : { error: text });
}
