
// Makes a ZIP file without compression. It consists of small headers and the files themselves, so it needs no memory.
// Source: PKWARE's APPNOTE.TXT, 4.3 and 4.5.3.

// Table n has the checksums of a byte that n zeros follow, so that each step takes four bytes.
const CRC = [Int32Array.from({ length: 256 }, (_, crc) => {
  for (let bit = 0; bit < 8; bit++) crc = crc >>> 1 ^ (crc & 1 ? 0xedb88320 : 0);
  return crc;
})];
while (CRC.length < 4) CRC.push(CRC.at(-1).map(crc => crc >>> 8 ^ CRC[0][crc & 255]));

function addToChecksum(crc, buffer) {
  const [a, b, c, d] = CRC, words = new Int32Array(buffer, 0, buffer.byteLength >>> 2);
  for (let place = 0; place < words.length; place++) {
    crc ^= words[place];
    crc = d[crc & 255] ^ c[crc >>> 8 & 255] ^ b[crc >>> 16 & 255] ^ a[crc >>> 24];
  }
  for (const byte of new Uint8Array(buffer, words.byteLength)) crc = crc >>> 8 ^ a[(crc ^ byte) & 255];
  return crc;
}

async function checksum(file) {
  const PART = 4 << 20;
  let crc = -1;
  for (let from = 0; from < file.size; from += PART) crc = addToChecksum(crc, await file.slice(from, from + PART).arrayBuffer());
  return ~crc >>> 0;
}

// Pairs of a number of bytes and a number, with the lowest byte first.
const fields = (...pairs) => Uint8Array.from(pairs.flatMap(([bytes, value]) => Array.from({ length: bytes }, (_, place) => value / 256 ** place % 256)));

// `files` has pairs of a path and a file. `onFile` hears how many are read.
async function zip(files, onFile) {
  // Larger numbers stand in further fields.
  const LONG = 0xffffffff, short = value => [4, Math.min(value, LONG)], parts = [], directory = [];
  let offset = 0, length = 0;
  for (const [number, [path, file]] of files.entries()) {
    const crc = await checksum(file).catch(() => { throw new Error(`${file.name} cannot be read any more. Add it again, or remove it here.`); });
    const name = utf8(path), at = new Date(Math.max(file.lastModified, new Date(1980, 0, 1)));
    const time = at.getHours() << 11 | at.getMinutes() << 5 | at.getSeconds() >> 1, day = at.getFullYear() - 1980 << 9 | at.getMonth() + 1 << 5 | at.getDate();
    const extra = (...values) => {
      const long = values.filter(value => value >= LONG).map(value => [8, value]);
      return long.length ? fields([2, 1], [2, 8 * long.length], ...long) : fields();
    };
    // The flag 0x800 says that the name is UTF-8.
    const common = more => [[2, more.length ? 45 : 20], [2, 0x800], [2, 0], [2, time], [2, day], [4, crc], short(file.size), short(file.size), [2, name.length], [2, more.length]];
    const [near, far] = [extra(file.size, file.size), extra(file.size, file.size, offset)];
    parts.push(fields([4, 0x04034b50], ...common(near)), name, near, file);
    // Written on Unix, as a file that everybody may read: only then do all programs believe the flag.
    directory.push(fields([4, 0x02014b50], [2, 3 << 8 | 45], ...common(far), [6, 0], [2, 0], [2, 0o100644], short(offset)), name, far);
    offset += 30 + name.length + near.length + file.size;
    length += 46 + name.length + far.length;
    onFile(number + 1);
  }
  const count = files.length, few = [2, Math.min(count, 0xffff)];
  const long = count < 0xffff && offset + length < LONG ? [] : [
    [4, 0x06064b50], [8, 44], [2, 45], [2, 45], [8, 0], [8, count], [8, count], [8, length], [8, offset], [4, 0x07064b50], [4, 0], [8, offset + length], [4, 1]];
  const end = fields(...long, [4, 0x06054b50], [4, 0], few, few, short(length), short(offset), [2, 0]);
  return new Blob([...parts, ...directory, end], { type: "application/zip" });
}
