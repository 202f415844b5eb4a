// Writes an uncompressed ZIP archive, with ZIP64 where needed. The blob refers to the files instead
// of copying them, so it takes little memory. Source: PKWARE's APPNOTE.TXT, 4.3 and 4.5.3.

import { utf8 } from "/static/bytes.js";
import { crc32 } from "./crc32.js";

const U16_MAX = 0xffff;
const U32_MAX = 0xffffffff;
const VERSION_BASIC = 20;
const VERSION_ZIP64 = 45;
const FLAG_UTF8 = 0x800;
// Some programs honor `FLAG_UTF8` only in archives that were made on Unix.
const MADE_BY_UNIX = (3 << 8) | VERSION_ZIP64;
const FILE_MODE = 0o100644;

const littleEndian = (length, value) =>
  Array.from({ length }, (_, index) => Math.floor(value / 256 ** index) % 256);
const u16 = (value) => littleEndian(2, value);
const u32 = (value) => littleEndian(4, value);
const u64 = (value) => littleEndian(8, value);
/** A 32-bit field whose maximum means that the value is in a ZIP64 field. */
const saturatingU32 = (value) => u32(Math.min(value, U32_MAX));
const concat = (...fields) => Uint8Array.from(fields.flat());

/** Returns the MS-DOS time and date fields. */
function dosTimestamp(milliseconds) {
  const at = new Date(Math.max(milliseconds, new Date(1980, 0, 1)));
  const time = (at.getHours() << 11) | (at.getMinutes() << 5) | (at.getSeconds() >> 1);
  const date = ((at.getFullYear() - 1980) << 9) | ((at.getMonth() + 1) << 5) | at.getDate();
  return [...u16(time), ...u16(date)];
}

/** Returns the ZIP64 extra field for the values that need it. It is empty if none does. */
function zip64Extra(...values) {
  const data = values.filter((value) => value >= U32_MAX).flatMap(u64);
  return data.length ? [...u16(1), ...u16(data.length), ...data] : [];
}

/** Returns the fields that the local and the central header share. */
function sharedFields({ name, file, crc }, extra) {
  return [
    u16(extra.length ? VERSION_ZIP64 : VERSION_BASIC),
    u16(FLAG_UTF8),
    u16(0), // Compression method: stored.
    dosTimestamp(file.lastModified),
    u32(crc),
    saturatingU32(file.size), // Compressed.
    saturatingU32(file.size), // Uncompressed.
    u16(name.length),
    u16(extra.length),
  ].flat();
}

function localHeader(entry) {
  const extra = zip64Extra(entry.file.size, entry.file.size);
  return concat(u32(0x04034b50), sharedFields(entry, extra), entry.name, extra);
}

function centralHeader(entry, offset) {
  const extra = zip64Extra(entry.file.size, entry.file.size, offset);
  return concat(
    u32(0x02014b50),
    u16(MADE_BY_UNIX),
    sharedFields(entry, extra),
    u16(0), // Comment length.
    u16(0), // Disk number.
    u16(0), // Internal attributes.
    u32(FILE_MODE * 0x10000), // External attributes.
    saturatingU32(offset),
    entry.name,
    extra,
  );
}

/** Returns the ZIP64 end of central directory record, and its locator. */
function zip64End({ count, size, offset }) {
  return concat(
    u32(0x06064b50),
    u64(44), // The size of the rest of this record.
    u16(VERSION_ZIP64), // Made by.
    u16(VERSION_ZIP64), // Needed to extract.
    u64(0), // Two disk numbers.
    u64(count), // On this disk.
    u64(count),
    u64(size),
    u64(offset),
    u32(0x07064b50),
    u32(0), // Disk number.
    u64(offset + size),
    u32(1), // Number of disks.
  );
}

/** Returns the records that follow a central directory of `size` bytes at `offset`. */
function endRecords({ count, size, offset }) {
  const shortCount = u16(Math.min(count, U16_MAX));
  const end = concat(
    u32(0x06054b50),
    u32(0), // Two disk numbers.
    shortCount, // On this disk.
    shortCount,
    saturatingU32(size),
    saturatingU32(offset),
    u16(0), // Comment length.
  );
  const needsZip64 = count >= U16_MAX || offset + size >= U32_MAX;
  return needsZip64 ? [zip64End({ count, size, offset }), end] : [end];
}

/** Archives `{ path, file }` entries. Calls `onProgress` with the number of files read so far. */
export async function createZip(entries, onProgress) {
  const body = [];
  const directory = [];
  let offset = 0;
  for (const { path, file } of entries) {
    const crc = await crc32(file).catch(() => {
      throw new Error(`${file.name} cannot be read any more. Add it again, or remove it here.`);
    });
    const entry = { name: [...utf8(path)], file, crc };
    const header = localHeader(entry);
    body.push(header, file);
    directory.push(centralHeader(entry, offset));
    offset += header.length + file.size;
    onProgress(directory.length);
  }
  const size = directory.reduce((sum, header) => sum + header.length, 0);
  const end = endRecords({ count: entries.length, size, offset });
  return new Blob([...body, ...directory, ...end], { type: "application/zip" });
}
