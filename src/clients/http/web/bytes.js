// Conversions between text and bytes.

export const utf8 = (text) => new TextEncoder().encode(text);

export const toHex = (bytes) =>
  Array.from(new Uint8Array(bytes), (byte) => byte.toString(16).padStart(2, "0")).join("");

export const randomBytes = (length) => crypto.getRandomValues(new Uint8Array(length));
