// CRC-32 as used by ZIP, with the slicing-by-4 algorithm.

const POLYNOMIAL = 0xedb88320;
const CHUNK_BYTES = 4 << 20;

/** Table n holds the CRC of each byte followed by n zero bytes. */
const TABLES = [
  Int32Array.from({ length: 256 }, (_, byte) => {
    let crc = byte;
    for (let bit = 0; bit < 8; bit++) crc = (crc >>> 1) ^ (crc & 1 ? POLYNOMIAL : 0);
    return crc;
  }),
];
while (TABLES.length < 4)
  TABLES.push(TABLES.at(-1).map((crc) => (crc >>> 8) ^ TABLES[0][crc & 255]));

function update(initial, buffer) {
  const [t0, t1, t2, t3] = TABLES;
  const words = new Int32Array(buffer, 0, buffer.byteLength >>> 2);
  let crc = initial;
  for (let index = 0; index < words.length; index++) {
    crc ^= words[index];
    crc = t3[crc & 255] ^ t2[(crc >>> 8) & 255] ^ t1[(crc >>> 16) & 255] ^ t0[crc >>> 24];
  }
  for (const byte of new Uint8Array(buffer, words.byteLength))
    crc = (crc >>> 8) ^ t0[(crc ^ byte) & 255];
  return crc;
}

/** Resolves with the checksum of a blob, which is read in chunks. */
export async function crc32(blob) {
  let crc = -1;
  for (let start = 0; start < blob.size; start += CHUNK_BYTES) {
    crc = update(crc, await blob.slice(start, start + CHUNK_BYTES).arrayBuffer());
  }
  return ~crc >>> 0;
}
