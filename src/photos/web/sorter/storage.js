// An encrypted key-value store on IndexedDB.
//
// Any page that is ever served from this port can read the database. Values are therefore encrypted
// (AES-GCM) with a key that only the node can derive, and are stored under random IDs.

import { fromHex, randomBytes, utf8 } from "/static/bytes.js";

const DATABASE = "dlc-sorter";
const TABLES = ["records", "thumbnails", "salt"];

/** Converts an IndexedDB request or transaction to a promise. */
function completion(request) {
  return new Promise((resolve, reject) => {
    request.onsuccess = request.oncomplete = () => resolve(request.result);
    request.onerror = request.onabort = () => reject(request.error);
  });
}

class EncryptedStore {
  /** The number of writes that have not finished. */
  pendingWrites = 0;
  /** Whether a write has failed, usually because the quota is exhausted. */
  hasFailed = false;
  /** Resolves when all writes so far have finished. */
  flushed = Promise.resolve();
  /** Carries the IDs of changed records between tabs. */
  changes = new BroadcastChannel(DATABASE);
  /** `null` if the browser offers no storage, as in some private windows. */
  #database = null;
  #key = null;

  /** Opens the database. `fetchKey` resolves with the hexadecimal key for this browser's salt. */
  async open(fetchKey) {
    const request = indexedDB.open(DATABASE);
    request.onupgradeneeded = () => {
      for (const table of TABLES) request.result.createObjectStore(table);
    };
    this.#database = await completion(request).catch(() => null);
    const key = fromHex(await fetchKey(await this.#loadSalt()));
    this.#key = await crypto.subtle.importKey("raw", key, "AES-GCM", false, ["encrypt", "decrypt"]);
  }

  /** Returns `[id, record]` for the given IDs, or for all. A deleted record is `null`. */
  async readRecords(ids) {
    const table = this.#table("records");
    if (!table) return [];
    const reads = ids
      ? [ids, Promise.all(ids.map((id) => completion(table.get(id))))]
      : [table.getAllKeys(), table.getAll()].map(completion);
    const [keys, encrypted] = await Promise.all(reads);
    const values = await Promise.all(encrypted.map((value) => this.#decrypt(value)));
    const decoder = new TextDecoder();
    return values.map((bytes, index) => [keys[index], bytes && JSON.parse(decoder.decode(bytes))]);
  }

  /** Returns the bytes of a thumbnail, or `null`. */
  async readThumbnail(id) {
    const table = this.#table("thumbnails");
    if (!table) return null;
    const bytes = await this.#decrypt(await completion(table.get(id)));
    return bytes && new Uint8Array(bytes);
  }

  /** Queues a write of `[id, value]` entries. A value is bytes, an object, or `null` to delete. */
  write(tableName, entries) {
    this.pendingWrites += 1;
    this.flushed = this.flushed
      .then(() => this.#commit(tableName, entries))
      .catch(() => {
        this.hasFailed = true;
      })
      .finally(() => {
        this.pendingWrites -= 1;
      });
  }

  async #commit(tableName, entries) {
    const values = await Promise.all(entries.map(([, value]) => value && this.#encrypt(value)));
    const ids = entries.map(([id]) => id);
    const transaction = this.#database.transaction(tableName, "readwrite");
    const table = transaction.objectStore(tableName);
    for (const [index, id] of ids.entries()) {
      if (values[index]) table.put(values[index], id);
      else table.delete(id);
    }
    await completion(transaction);
    if (tableName === "records") this.changes.postMessage(ids);
  }

  #table(name, mode = "readonly") {
    return this.#database?.transaction(name, mode).objectStore(name);
  }

  async #loadSalt() {
    const table = this.#table("salt", "readwrite");
    if (!table) return undefined;
    const stored = await completion(table.get("salt"));
    if (stored) return stored;
    const salt = randomBytes(16);
    table.put(salt, "salt");
    return salt;
  }

  async #encrypt(value) {
    const iv = randomBytes(12);
    const plaintext = value instanceof Uint8Array ? value : utf8(JSON.stringify(value));
    return {
      iv,
      bytes: await crypto.subtle.encrypt({ name: "AES-GCM", iv }, this.#key, plaintext),
    };
  }

  /** Resolves with `null` if the value is missing, or was encrypted for another cluster. */
  async #decrypt(stored) {
    if (!stored) return null;
    const algorithm = { name: "AES-GCM", iv: stored.iv };
    return crypto.subtle.decrypt(algorithm, this.#key, stored.bytes).catch(() => null);
  }
}

export const storage = new EncryptedStore();
