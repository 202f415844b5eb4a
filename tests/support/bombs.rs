//! Files that once cost a parser far more time or memory than their size suggests. Tests check that
//! they are cheap now, and the fuzzers start from them.

use flate2::{Compress, Compression, FlushCompress};

use crate::forge::{FlatJpeg, chunk, deflate, png, png_header, segment};
use crate::onnx::{message, node, value};

/// Returns image files that are built to exhaust a decoder's time or memory, with descriptions.
pub fn images() -> Vec<(&'static str, Vec<u8>)> {
    let headers = b"\xff\xd8\xff\xe0\xff\xfa".repeat(20_000);
    let raw = [&b"FOVb"[..], &headers, &vec![0xff; 4 << 20]].concat();
    let text = [&b"Raw profile type exif\0\0"[..], &deflated_zeros(256)].concat();
    let mut segments = FlatJpeg::new(8, 8, &[0]).encode();
    segments.splice(2..2, segment(0xe1, b"").repeat(4 << 20));
    let scans =
        FlatJpeg { progressive: true, refinements: 5_000, ..FlatJpeg::new(8192, 8192, &[0]) };
    vec![
        // This file comes first. Otherwise its decoder would reuse memory freed after the other
        // files, which the measurement does not see.
        ("WebP with 65,536 groups of Huffman tables", webp_with_many_tables()),
        ("raw file whose JPEG headers lead into fill bytes", raw),
        ("PNG with 256 MiB of EXIF text", small_png(chunk(b"zTXt", &text))),
        ("PNG with millions of texts", small_png(chunk(b"iTXt", b"a\0\0\0\0\0").repeat(3 << 19))),
        ("JPEG with millions of EXIF segments", segments),
        ("JPEG with thousands of scans", scans.encode()),
        ("PAM with an endless header", [&b"P7\nTUPLTYPE a\n"[..], &vec![1; 20 << 20]].concat()),
        ("TIFF whose strips share a stream of empty blocks", tiff_with_shared_strips()),
        ("TIFF with a huge tile", tiff_with_huge_tile()),
        ("TIFF whose strip is a huge JPEG", tiff_with_huge_jpeg()),
        ("TIFF with millions of strips", tiff_with_many_strips()),
        ("WebP with a huge frame", webp_with_huge_frame()),
    ]
}

/// Returns ONNX files with too many fields, too many outputs, and a long name in a cycle.
pub fn models() -> Vec<Vec<u8>> {
    let input = message([(11, value("x", 1, &[1, 3, 8, 8]).into())]);
    let output = |name: &str| message([(12, value(name, 1, &[1, 3]).into())]);
    let identity = |from: &str, to: &str| (1, node("Identity", &[from], &[to], &[]).into());
    let name = "n".repeat(1 << 20);
    let cycle = message([identity(&name, &name), identity(&name, "y")]);
    let graphs = [
        message([(5, b"\x08\x01".repeat(8 << 20).into())]),
        (0..50_000).flat_map(|index| output(&index.to_string())).collect(),
        [cycle, output("y").repeat(1_000)].concat(),
    ];
    graphs.map(|graph| message([(7, [&input[..], &graph].concat().into())])).into()
}

/// Returns a zlib stream of zeros. It repeats one block, which is faster than compressing them all.
fn deflated_zeros(mebibytes: usize) -> Vec<u8> {
    let mut block = Vec::with_capacity(1 << 20);
    let mut compressor = Compress::new(Compression::best(), false);
    compressor.compress_vec(&vec![0; 1 << 20], &mut block, FlushCompress::Full).expect("it fits");
    let adler32 = (((mebibytes << 20) % 65_521) as u32) << 16 | 1;
    [b"\x78\xda", &block.repeat(mebibytes)[..], b"\x03\0", &adler32.to_be_bytes()].concat()
}

fn small_png(chunks: Vec<u8>) -> Vec<u8> {
    png(&[png_header(8, 8, 8, 2, false), chunks, chunk(b"IDAT", &deflate(&[0; 200]))])
}

/// An entry of a TIFF directory: the tag, the type, the count, and the value or its offset (TIFF
/// 6.0, section 2).
type TiffEntry = (u16, u16, u32, u32);
const BYTE: u16 = 1;
const LONG: u16 = 4;
const DATA_OFFSET: u32 = 8;

const HEIGHT: u16 = 257;
const COMPRESSION: u16 = 259;
const STRIP_OFFSETS: u16 = 273;
const ROWS_PER_STRIP: u16 = 278;
const STRIP_LENGTHS: u16 = 279;

fn long(tag: u16, value: u32) -> TiffEntry {
    (tag, LONG, 1, value)
}

/// Builds a gray TIFF file of 8 x 8 pixels, unless `entries` repeat those tags.
fn tiff(data: &[u8], entries: &[TiffEntry]) -> Vec<u8> {
    // The width, the height, the bits per sample, and that black is zero.
    let entries = [&[long(256, 8), long(HEIGHT, 8), long(258, 8), long(262, 1)], entries].concat();
    let mut file = [b"II*\0", &(DATA_OFFSET + data.len() as u32).to_le_bytes(), data].concat();
    file.extend((entries.len() as u16).to_le_bytes());
    for (tag, kind, count, value) in entries {
        file.extend([tag, kind].map(u16::to_le_bytes).as_flattened());
        file.extend([count, value].map(u32::to_le_bytes).as_flattened());
    }
    file.extend([0; 4]);
    file
}

fn tiff_with_shared_strips() -> Vec<u8> {
    const STRIPS: u32 = 60_000;
    const DEFLATE: u32 = 8;
    let mut stream = deflate(&[0; 8]);
    stream.splice(2..2, b"\0\0\0\xff\xff".repeat(100_000));
    let table = |value: u32| value.to_le_bytes().repeat(STRIPS as usize);
    let data = [table(DATA_OFFSET + 8 * STRIPS), table(stream.len() as u32), stream].concat();
    let entries = [
        long(HEIGHT, STRIPS),
        long(COMPRESSION, DEFLATE),
        long(ROWS_PER_STRIP, 1),
        (STRIP_OFFSETS, LONG, STRIPS, DATA_OFFSET),
        (STRIP_LENGTHS, LONG, STRIPS, DATA_OFFSET + 4 * STRIPS),
    ];
    tiff(&data, &entries)
}

fn tiff_with_huge_tile() -> Vec<u8> {
    // Three 32-bit floats per pixel with their predictor, for which a whole row is buffered.
    let samples = [long(258, 32), long(262, 2), long(277, 3), long(339, 3), long(317, 3)];
    // The tile's width, height, offset and length.
    let tile = [long(322, u32::MAX - 15), long(323, 16), long(324, DATA_OFFSET), long(325, 8)];
    tiff(&[0; 8], &[&samples[..], &tile].concat())
}

fn tiff_with_huge_jpeg() -> Vec<u8> {
    let jpeg = FlatJpeg::new(16_000, 16_000, &[0]).encode();
    // One parser takes the first compression, which is none, and another the last.
    let compressions = [long(COMPRESSION, 1), long(COMPRESSION, 7)];
    let strip = [long(STRIP_OFFSETS, DATA_OFFSET), long(STRIP_LENGTHS, jpeg.len() as u32)];
    tiff(&jpeg, &[compressions, strip].concat())
}

fn tiff_with_many_strips() -> Vec<u8> {
    const STRIPS: u32 = 8_000_000;
    let entries = [STRIP_OFFSETS, STRIP_LENGTHS].map(|tag| (tag, BYTE, STRIPS, DATA_OFFSET));
    tiff(&vec![8; STRIPS as usize], &entries)
}

fn riff_chunk(kind: &[u8; 4], payload: &[u8]) -> Vec<u8> {
    [kind, &(payload.len() as u32).to_le_bytes(), payload, &[0][..payload.len() % 2]].concat()
}

fn webp(chunks: &[Vec<u8>]) -> Vec<u8> {
    riff_chunk(b"RIFF", &[b"WEBP", &chunks.concat()[..]].concat())
}

/// Builds a WebP file whose canvas has one pixel, and whose frame has 16,383 x 16,383 pixels.
fn webp_with_huge_frame() -> Vec<u8> {
    let mut frame = b"\xf0\xff\xff\x9d\x01\x2a\xff\x3f\xff\x3f".to_vec();
    frame.resize(4 << 20, 0);
    webp(&[riff_chunk(b"VP8X", &[0; 10]), riff_chunk(b"VP8 ", &frame)])
}

/// Builds a valid lossless WebP image of one pixel with 65,536 groups of Huffman tables, of which
/// it uses only the last (RFC 9649, section 3.7).
fn webp_with_many_tables() -> Vec<u8> {
    // Each field is a value and its number of bits.
    let single_symbol = [(0b101, 3), (255, 8)];
    let only_zero = (0b0001, 4);
    // The signature, the size, no transform, a color cache of 11 bits, and an entropy image.
    let mut fields = vec![(0x2f, 8), (0, 32), (0, 1), (1, 1), (11, 4), (1, 1), (0, 3), (0, 1)];
    fields.extend(single_symbol.repeat(2));
    fields.extend([only_zero; 3]);
    // All 2,048 green symbols have the length 11, which therefore takes no bits.
    let green = [(0, 1), (11, 4), (0, 42), (1, 3), (1, 1), (5, 3), (2_046, 12)];
    fields.extend([&green[..], &[only_zero; 4]].concat().repeat(1 << 16));
    fields.push((0, 32));
    let bits_of = |(value, count): (u64, u32)| (0..count).map(move |bit| (value >> bit & 1) as u8);
    let bits = Vec::from_iter(fields.into_iter().flat_map(bits_of));
    let bytes = bits.chunks(8).map(|bits| bits.iter().rfold(0, |byte, bit| byte << 1 | bit));
    webp(&[riff_chunk(b"VP8L", &Vec::from_iter(bytes))])
}
