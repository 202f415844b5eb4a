//! Builds PNG and JPEG files byte by byte, including ones that no encoder would write.

/// Encodes a PNG chunk with its length and CRC.
pub fn chunk(kind: &[u8; 4], body: &[u8]) -> Vec<u8> {
    let mut bytes = (body.len() as u32).to_be_bytes().to_vec();
    bytes.extend(kind);
    bytes.extend(body);
    let checksum = crc32fast::hash(&bytes[4..]);
    bytes.extend(checksum.to_be_bytes());
    bytes
}

/// Encodes an `IHDR` chunk. `depth` is in bits per channel. `colour` is the PNG colour type: 0
/// greyscale, 2 RGB, 3 palette, 4 greyscale with alpha, 6 RGBA.
pub fn png_header(width: u32, height: u32, depth: u8, colour: u8, interlaced: bool) -> Vec<u8> {
    let mut header = Vec::new();
    header.extend(width.to_be_bytes());
    header.extend(height.to_be_bytes());
    header.extend([depth, colour, 0, 0, interlaced.into()]);
    chunk(b"IHDR", &header)
}

/// Builds a PNG file from `chunks`, adding the signature and `IEND`.
pub fn png(chunks: &[Vec<u8>]) -> Vec<u8> {
    let mut bytes = b"\x89PNG\r\n\x1a\n".to_vec();
    bytes.extend(chunks.concat());
    bytes.extend(chunk(b"IEND", b""));
    bytes
}

/// Compresses `bytes` to a zlib stream.
pub fn deflate(bytes: &[u8]) -> Vec<u8> {
    use std::io::Write;
    let mut encoder = flate2::write::ZlibEncoder::new(Vec::new(), flate2::Compression::best());
    encoder.write_all(bytes).and_then(|()| encoder.finish()).expect("written to memory")
}

/// Encodes an EXIF block that contains only an orientation, 1 to 8.
pub fn exif(orientation: u8) -> Vec<u8> {
    let mut tiff = b"MM\0*\0\0\0\x08\0\x01\x01\x12\0\x03\0\0\0\x01\0".to_vec();
    tiff.extend([orientation, 0, 0, 0, 0, 0, 0]);
    tiff
}

/// The start of a big-endian TIFF file or EXIF block, which its first directory must follow.
pub const TIFF_HEADER: &[u8] = b"MM\0*\0\0\0\x08";

/// Encodes the last directory of a chain. Each entry is a tag, a type, a count, and a value or its
/// offset.
pub fn tiff_directory(entries: &[(u16, u16, u32, u32)]) -> Vec<u8> {
    let mut bytes = (entries.len() as u16).to_be_bytes().to_vec();
    for (tag, kind, count, value) in entries {
        bytes.extend([tag.to_be_bytes(), kind.to_be_bytes()].as_flattened());
        bytes.extend([count.to_be_bytes(), value.to_be_bytes()].as_flattened());
    }
    bytes.extend([0; 4]);
    bytes
}

/// Encodes a JPEG marker segment.
pub fn segment(marker: u8, body: &[u8]) -> Vec<u8> {
    let mut bytes = vec![0xff, marker];
    bytes.extend((body.len() as u16 + 2).to_be_bytes());
    bytes.extend(body);
    bytes
}

/// Parameters of a single-colour JPEG image.
#[derive(Clone, Debug)]
pub struct FlatJpeg {
    /// Width in pixels.
    pub width: u16,
    /// Height in pixels.
    pub height: u16,
    /// For each component: the horizontal and vertical sampling factors, and its sample value
    /// minus 128. That value must be 0 or have a magnitude of 32 to 63.
    pub components: Vec<(u8, u8, i8)>,
    /// Whether the image is progressive rather than baseline.
    pub progressive: bool,
    /// Whether each component has its own scan, instead of being interleaved.
    pub separate_scans: bool,
    /// Number of refinement scans in a progressive image. They do not change the pixels.
    pub refinements: usize,
    /// The colour transform in the Adobe (APP14) segment: 0 RGB or CMYK, 1 YCbCr, 2 YCCK. `None`
    /// omits the segment.
    pub adobe: Option<u8>,
}

impl FlatJpeg {
    /// Creates a baseline image without chroma subsampling.
    pub fn new(width: u16, height: u16, values: &[i8]) -> FlatJpeg {
        FlatJpeg {
            width,
            height,
            components: values.iter().map(|value| (1, 1, *value)).collect(),
            progressive: false,
            separate_scans: false,
            refinements: 0,
            adobe: None,
        }
    }

    /// Encodes the image as a JPEG file.
    pub fn encode(&self) -> Vec<u8> {
        let count = self.components.len();
        let mut bytes = vec![0xff, 0xd8];
        if let Some(transform) = self.adobe {
            let mut body = b"Adobe\0\x64\0\0\0\0".to_vec();
            body.push(transform);
            bytes.extend(segment(0xee, &body));
        }
        // The quantization step is 8 throughout, so one step of the DC coefficient changes the
        // pixel value by 1.
        bytes.extend(segment(0xdb, &[&[0][..], &[8; 64][..]].concat()));
        let mut frame = vec![8];
        frame.extend(self.height.to_be_bytes());
        frame.extend(self.width.to_be_bytes());
        frame.push(count as u8);
        for (position, (horizontal, vertical, _)) in self.components.iter().enumerate() {
            frame.extend([position as u8 + 1, horizontal << 4 | vertical, 0]);
        }
        let marker = if self.progressive { 0xc2 } else { 0xc0 };
        bytes.extend(segment(marker, &frame));
        // DC table: code 0 is a zero difference, code 10 a 6-bit difference. AC table: code 0 is
        // end of block (EOB), code 10 an EOB run of 16,384 or more blocks.
        bytes.extend(huffman_table(0x00, &[0, 6]));
        bytes.extend(huffman_table(0x10, &[0x00, 0xe0]));
        let all: Vec<usize> = (0..count).collect();
        let scans: Vec<Vec<usize>> = if self.separate_scans {
            all.iter().map(|position| vec![*position]).collect()
        } else {
            vec![all]
        };
        for scan in &scans {
            bytes.extend(self.scan(scan));
        }
        if self.progressive {
            bytes.extend(self.ac_scans());
        }
        bytes.extend([0xff, 0xd9]);
        bytes
    }

    /// Encodes a scan of the components with these indexes.
    fn scan(&self, scan: &[usize]) -> Vec<u8> {
        let mut header = vec![scan.len() as u8];
        header.extend(scan.iter().flat_map(|position| [*position as u8 + 1, 0]));
        header.extend([0, if self.progressive { 0 } else { 63 }, 0]);
        let mut bits = BitWriter::default();
        let largest = |factor: fn(&(u8, u8, i8)) -> u8| {
            u64::from(self.components.iter().map(factor).max().unwrap_or(1))
        };
        let horizontal = largest(|c| c.0);
        let vertical = largest(|c| c.1);
        let width = u64::from(self.width);
        let height = u64::from(self.height);
        let is_single_component = scan.len() == 1;
        let mcus = width.div_ceil(8 * horizontal) * height.div_ceil(8 * vertical);
        let mut has_value = vec![false; scan.len()];
        for _ in 0..if is_single_component { 1 } else { mcus } {
            for (index, position) in scan.iter().enumerate() {
                let (h, v, value) = self.components[*position];
                let h = u64::from(h);
                let v = u64::from(v);
                let blocks = if is_single_component {
                    (width * h).div_ceil(8 * horizontal) * (height * v).div_ceil(8 * vertical)
                } else {
                    h * v
                };
                for _ in 0..blocks {
                    let difference = if has_value[index] { 0 } else { value };
                    has_value[index] = true;
                    bits.push_difference(difference);
                    if !self.progressive {
                        bits.push(0, 1);
                    }
                }
            }
        }
        let mut bytes = segment(0xda, &header);
        bytes.extend(bits.finish());
        bytes
    }

    /// Encodes the AC scan of the first component, which is all zeros, and its refinement scans.
    fn ac_scans(&self) -> Vec<u8> {
        let blocks = u64::from(self.width).div_ceil(8) * u64::from(self.height).div_ceil(8);
        let mut bytes = Vec::new();
        for position in 0..=self.refinements {
            let approximation = if position == 0 { 0x01 } else { 0x10 };
            bytes.extend(segment(0xda, &[1, 1, 0, 1, 63, approximation]));
            let mut bits = BitWriter::default();
            for _ in 0..blocks.div_ceil(32_767) {
                bits.push(0b10, 2);
                bits.push(0x3fff, 14);
            }
            bytes.extend(bits.finish());
        }
        bytes
    }
}

/// Encodes a Huffman table with the two codes 0 and 10.
fn huffman_table(kind: u8, symbols: &[u8; 2]) -> Vec<u8> {
    let mut body = vec![kind, 1, 1];
    body.extend([0; 14]);
    body.extend(symbols);
    segment(0xc4, &body)
}

/// A writer of entropy-coded data.
#[derive(Default)]
struct BitWriter {
    bytes: Vec<u8>,
    last: u64,
    filled: u32,
}

impl BitWriter {
    fn push(&mut self, bits: u64, count: u32) {
        self.last = self.last << count | bits;
        self.filled += count;
        while self.filled >= 8 {
            self.filled -= 8;
            self.bytes.push((self.last >> self.filled) as u8);
        }
    }

    fn push_difference(&mut self, value: i8) {
        match value {
            0 => self.push(0, 1),
            _ => {
                self.push(0b10, 2);
                let bits = if value > 0 { i64::from(value) } else { i64::from(value) + 63 };
                self.push(bits as u64 & 63, 6);
            }
        }
    }

    /// Pads the last byte with ones, and applies byte stuffing: a 0 after each 0xFF.
    fn finish(mut self) -> Vec<u8> {
        self.push(0x7f, 7);
        let stuffed = self.bytes.iter().flat_map(|byte| {
            let zero = (*byte == 0xff).then_some(0);
            std::iter::once(*byte).chain(zero)
        });
        stuffed.collect()
    }
}
