
// What the browser keeps, so that a reload continues. Every page that this port ever serves can read it. So it is encrypted with a
// key that only the node gives, and stored under random names.

const settled = request => new Promise((resolve, reject) => {
  request.onsuccess = request.oncomplete = () => resolve(request.result);
  request.onerror = request.onabort = () => reject(request.error);
});

const kept = {
  // Changes that are not stored yet, and whether one has failed.
  saving: 0, isFull: false, turn: Promise.resolve(),
  // Tells other tabs the names of the records that have changed.
  others: new BroadcastChannel("kept"),

  // `getKey` asks the node for the key that belongs to a salt. A private window may keep nothing.
  async open(getKey) {
    const request = indexedDB.open("sorted");
    request.onupgradeneeded = () => ["records", "copies", "salt"].forEach(name => request.result.createObjectStore(name));
    this.database = await settled(request).catch(() => null);
    const salts = this.database?.transaction("salt", "readwrite").objectStore("salt");
    let salt = salts && await settled(salts.get("salt"));
    if (!salt) salts?.put(salt = random(16), "salt");
    const bytes = Uint8Array.from((await getKey(salt)).match(/../g), pair => parseInt(pair, 16));
    this.key = await crypto.subtle.importKey("raw", bytes, "AES-GCM", false, ["encrypt", "decrypt"]);
  },

  // `null` if it is not there, or was kept for another node.
  async decrypt(stored) {
    return stored ? crypto.subtle.decrypt({ name: "AES-GCM", iv: stored.iv }, this.key, stored.bytes).catch(() => null) : null;
  },

  // The records with these names, or all. Each comes with its name, and is `null` if it is gone.
  async records(names) {
    const store = this.database?.transaction("records").objectStore("records");
    if (!store) return [];
    const asked = names ? [names, Promise.all(names.map(name => settled(store.get(name))))] : [store.getAllKeys(), store.getAll()].map(settled);
    const [keys, values] = await Promise.all(asked), decoder = new TextDecoder();
    const all = await Promise.all(values.map(value => this.decrypt(value)));
    return all.map((bytes, place) => [keys[place], bytes && JSON.parse(decoder.decode(bytes))]);
  },

  async copy(name) {
    const bytes = this.database && await this.decrypt(await settled(this.database.transaction("copies").objectStore("copies").get(name)));
    return bytes && new Uint8Array(bytes);
  },

  // Stores pairs of a name and bytes or an object, after all earlier ones. `null` removes.
  put(kind, pairs) {
    const encrypt = async value => {
      const iv = random(12), plain = value instanceof Uint8Array ? value : utf8(JSON.stringify(value));
      return { iv, bytes: await crypto.subtle.encrypt({ name: "AES-GCM", iv }, this.key, plain) };
    };
    const store = async () => {
      const values = await Promise.all(pairs.map(([, value]) => value && encrypt(value)));
      const transaction = this.database.transaction(kind, "readwrite"), store = transaction.objectStore(kind);
      pairs.forEach(([name], place) => values[place] ? store.put(values[place], name) : store.delete(name));
      await settled(transaction);
      if (kind === "records") this.others.postMessage(pairs.map(([name]) => name));
    };
    this.saving += 1;
    return this.turn = this.turn.then(store).catch(() => { this.isFull = true; }).finally(() => { this.saving -= 1; });
  },
};
