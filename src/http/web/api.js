"use strict";
// How a page talks to its node. When the node has ended, another account of its machine can take the port.

const token = /[?#]token=(\w+)/.exec(location.href)?.[1];
// A reload does not send what follows the #. With HTTPS, the certificate protects the token.
if (token && location.protocol === "http:") history.replaceState(null, "", `${location.pathname}#token=${token}`);
// Somebody has pasted a new address.
addEventListener("hashchange", () => location.reload());
const utf8 = text => new TextEncoder().encode(text);
const hex = bytes => Array.from(new Uint8Array(bytes), byte => byte.toString(16).padStart(2, "0")).join("");
const random = length => crypto.getRandomValues(new Uint8Array(length));

// Fails unless the server knows the token, and listens on the port that this page asks.
async function prove(signal) {
  const nonce = hex(random(16)), port = location.port || (location.protocol === "http:" ? 80 : 443);
  const key = await crypto.subtle.importKey("raw", utf8(token), { name: "HMAC", hash: "SHA-256" }, false, ["sign"]);
  const wanted = hex(await crypto.subtle.sign("HMAC", key, utf8(`${port} ${nonce}`)));
  const answer = await (await fetch(`/api/proof?nonce=${nonce}`, { signal })).json().catch(() => null);
  if (!answer?.proofs?.includes?.(wanted)) throw Object.assign(new Error("this address has ended: `dlc page` prints a new one"), { status: 401 });
}

// Asks for an object or an image. Each request has a connection of its own, so each one needs a proof.
async function ask(path, body, { method = "POST", signal } = {}) {
  if (token) await prove(signal);
  else if (method === "POST") throw Object.assign(new Error("this address has no token"), { status: 401 });
  const response = await fetch(`/api/${path}`, { method, body, signal, headers: token ? { Authorization: `Bearer ${token}` } : {} });
  if (response.ok) return response.headers.get("Content-Type") === "image/jpeg" ? response.blob() : response.json();
  const text = await response.text(), answer = text.startsWith("{") ? JSON.parse(text) : { error: text };
  throw Object.assign(new Error(answer.error), answer, { status: response.status });
}
