//! Runs image preprocessing on 10,000 malformed and malicious files.
//!
//! Each file must yield either a tensor of the right length or a short one-line error, within the
//! documented memory limit and a time limit. A panic fails the test unless `preprocess_image` turns
//! it into an error. The files are handcrafted, and then mutated with a fixed seed.

use std::io::Cursor;
use std::time::{Duration, Instant};

use dlc_image::DECODED_BYTES_MAX;
use dlc_model::manifest::Manifest;
use dlc_os::thread_usage::Usage;
use dlc_types::Rng;
use image::{DynamicImage, ImageFormat, RgbImage};
use test_support::forge::{FlatJpeg, chunk, deflate, exif, png, png_header, segment};

const MUTATIONS: usize = 10_000;
/// Memory allowed in addition to the decoded image: the decoder's row buffers and tables, the
/// resized image and the input tensor.
const OVERHEAD_BYTES_MAX: usize = 32 << 20;
/// The CPU time limit per file. Most files take milliseconds, and the largest a few seconds.
const CPU_TIME_MAX: Duration = Duration::from_secs(20);
/// The memory limit for each known decompression bomb.
const BOMB_BYTES_MAX: usize = 112 << 20;
const BOMB_CPU_TIME_MAX: Duration = Duration::from_secs(5);

/// Reads this process's current (`VmRSS`) or peak (`VmHWM`, since [`reset_peak_memory`]) resident
/// memory in bytes. Unlike a counting allocator, this includes native decoders.
fn resident_memory(field: &str) -> usize {
    let status = std::fs::read_to_string("/proc/self/status").expect("readable");
    let line = status.lines().find(|line| line.starts_with(field));
    let kilobytes = line.and_then(|line| line.split_whitespace().nth(1));
    kilobytes.expect("a number").parse::<usize>().expect("a number") << 10
}

fn reset_peak_memory() {
    std::fs::write("/proc/self/clear_refs", "5").expect("allowed");
}

fn manifest(name: &str, channels: usize, side: u32) -> Manifest {
    let per_channel = vec!["0.5"; channels].join(", ");
    let text = format!(
        "name = \"{name}\"\narchitecture = \"onnx\"\nweights = \"{name}.onnx\"\ninput = {{ \
         channels = {channels}, height = {side}, width = {side} }}\nmean = [{per_channel}]\nstd = \
         [{per_channel}]\nlabels = [\"a\"]\n"
    );
    Manifest::parse(text.as_bytes(), name).expect("valid")
}

/// Runs preprocessing, and records the peak memory and time.
struct Harness {
    manifests: [Manifest; 2],
    peak_bytes: usize,
    slowest: Duration,
    accepted: usize,
    rejected: usize,
}

impl Harness {
    fn new() -> Harness {
        Harness {
            manifests: [manifest("grey", 1, 28), manifest("colour", 3, 32)],
            peak_bytes: 0,
            slowest: Duration::ZERO,
            accepted: 0,
            rejected: 0,
        }
    }

    /// Preprocesses a file, alternating between a grayscale and a color model, and checks the
    /// result and its cost. Returns the error message, if any.
    fn check(&mut self, name: &str, bytes: &[u8]) -> Option<String> {
        let model = (self.accepted + self.rejected) % 2;
        self.check_for(model, name, bytes)
    }

    fn check_for(&mut self, model: usize, name: &str, bytes: &[u8]) -> Option<String> {
        let manifest = &self.manifests[model];
        reset_peak_memory();
        let before = resident_memory("VmRSS");
        let started = Usage::of_current_thread().cpu_time;
        let result = manifest.preprocess(bytes).map(|tensor| tensor.values);
        let elapsed = Usage::of_current_thread().cpu_time - started;
        let peak_bytes = resident_memory("VmHWM").saturating_sub(before);
        // These files need at most two buffers of 4 bytes per pixel. A JPEG with several scans also
        // holds all its coefficients, of 2 bytes per sample.
        let has_scans = name.contains("progressive") || name.contains("component by component");
        let pixel_bytes = if has_scans { 12 } else { 8 };
        assert!(
            peak_bytes <= DECODED_BYTES_MAX as usize / 32 * pixel_bytes + OVERHEAD_BYTES_MAX,
            "{name}: {peak_bytes} bytes of memory"
        );
        assert!(elapsed <= CPU_TIME_MAX, "{name}: {elapsed:?}");
        self.peak_bytes = self.peak_bytes.max(peak_bytes);
        self.slowest = self.slowest.max(elapsed);
        match result {
            Ok(tensor) => {
                assert_eq!(tensor.len(), manifest.input.len(), "{name}");
                assert!(tensor.iter().all(|value| value.is_finite()), "{name}");
                self.accepted += 1;
                None
            }
            Err(error) => {
                let text = error.to_string();
                let short = (10..160).contains(&text.chars().count());
                assert!(short && !text.contains(['\n', '\r', '"']), "{name}: {text:?}");
                self.rejected += 1;
                Some(text)
            }
        }
    }
}

/// Builds a PNG file whose samples are all 0.
fn black_png(width: u32, height: u32, depth: u8, color_type: u8, interlaced: bool) -> Vec<u8> {
    let channels = [1, 0, 3, 1, 2, 0, 4][usize::from(color_type)];
    let row = |width: u32| (width as usize * channels * usize::from(depth)).div_ceil(8) + 1;
    let length = if interlaced {
        // The Adam7 passes: first column, first row, column step and row step.
        let passes = [
            (0, 0, 8, 8),
            (4, 0, 8, 8),
            (0, 4, 4, 8),
            (2, 0, 4, 4),
            (0, 2, 2, 4),
            (1, 0, 2, 2),
            (0, 1, 1, 2),
        ];
        let sizes = passes.map(|(x, y, horizontal, vertical)| {
            let columns = width.saturating_sub(x).div_ceil(horizontal);
            let rows = height.saturating_sub(y).div_ceil(vertical);
            if columns == 0 { 0 } else { row(columns) * rows as usize }
        });
        sizes.iter().sum()
    } else {
        row(width) * height as usize
    };
    let mut chunks = vec![png_header(width, height, depth, color_type, interlaced)];
    if color_type == 3 {
        chunks.push(chunk(b"PLTE", &[1, 2, 3, 4, 5, 6]));
    }
    chunks.push(chunk(b"IDAT", &deflate(&vec![0; length])));
    png(&chunks)
}

fn sample_image() -> RgbImage {
    RgbImage::from_fn(48, 40, |x, y| {
        image::Rgb([(x * 5) as u8, (y * 6) as u8, (x * y) as u8 ^ 0x55])
    })
}

fn encoded(image: impl Into<DynamicImage>, format: ImageFormat) -> Vec<u8> {
    let mut bytes = Cursor::new(Vec::new());
    image.into().write_to(&mut bytes, format).expect("encoded");
    bytes.into_inner()
}

/// Returns valid files in every supported format and variant.
fn valid_files() -> Vec<(String, Vec<u8>)> {
    let mut files = Vec::new();
    let mut add = |name: &str, bytes| files.push((name.to_string(), bytes));
    let gray = DynamicImage::from(sample_image()).grayscale();
    for (name, format) in [
        ("PNG", ImageFormat::Png),
        ("JPEG", ImageFormat::Jpeg),
        ("GIF", ImageFormat::Gif),
        ("BMP", ImageFormat::Bmp),
        ("TIFF", ImageFormat::Tiff),
        ("PAM", ImageFormat::Pnm),
        ("TGA", ImageFormat::Tga),
    ] {
        add(&format!("color {name}"), encoded(sample_image(), format));
        // GIF is palette-based, and has no grayscale mode.
        let gray = match format {
            ImageFormat::Gif => DynamicImage::from(gray.to_rgb8()),
            _ => gray.clone(),
        };
        add(&format!("grayscale {name}"), encoded(gray, format));
    }
    add("plain PGM", b"P2 3 2 255 1 2 3 4 5 6".to_vec());
    add("PPM", [b"P6\n48 40\n255\n", &sample_image().into_raw()[..]].concat());
    add("JPEG-compressed TIFF", include_bytes!("../data/fixtures/jpeg_ycbcr.tif").to_vec());
    add("WebP", webp(sample_image()));
    for (depth, color_type) in [(1, 0), (4, 0), (16, 0), (16, 2), (2, 3), (8, 3), (8, 4), (16, 6)] {
        for interlaced in [false, true] {
            let name = format!("{depth}-bit PNG, color type {color_type}, interlaced {interlaced}");
            add(&name, black_png(19, 13, depth, color_type, interlaced));
        }
    }
    let pixels = deflate(&[0; 72]);
    let animation = [
        png_header(8, 8, 8, 0, false),
        chunk(b"acTL", &[0, 0, 0, 2, 0, 0, 0, 0]),
        chunk(b"fcTL", &frame_control(0)),
        chunk(b"IDAT", &pixels),
        chunk(b"fcTL", &frame_control(1)),
        chunk(b"fdAT", &[&[0, 0, 0, 2], &pixels[..]].concat()),
    ];
    add("animated PNG", png(&animation));
    let rotated = [
        png_header(8, 8, 8, 0, false),
        chunk(b"eXIf", &exif(6)),
        chunk(b"tEXt", b"Title\0words"),
        chunk(b"IDAT", &pixels),
    ];
    add("rotated PNG", png(&rotated));
    let samplings: [&[(u8, u8)]; 6] = [
        &[(1, 1), (1, 1), (1, 1)],
        &[(2, 1), (1, 1), (1, 1)],
        &[(2, 2), (1, 1), (1, 1)],
        &[(1, 2), (1, 1), (1, 1)],
        &[(2, 2)],
        &[(1, 1), (1, 1), (1, 1), (1, 1)],
    ];
    for sampling in samplings {
        for (progressive, separate_scans) in
            [(false, false), (false, true), (true, false), (true, true)]
        {
            let values: Vec<i8> = [40, -40, 33, 50][..sampling.len()].to_vec();
            let mut flat = FlatJpeg::new(45, 35, &values);
            for (component, (horizontal, vertical)) in flat.components.iter_mut().zip(sampling) {
                component.0 = *horizontal;
                component.1 = *vertical;
            }
            flat.progressive = progressive;
            flat.separate_scans = separate_scans;
            let name = format!(
                "JPEG {sampling:?} progressive {progressive} separate scans {separate_scans}"
            );
            add(&name, flat.encode());
        }
    }
    let mut rotated = encoded(sample_image(), ImageFormat::Jpeg);
    let body = [b"Exif\0\0", &exif(6)[..]].concat();
    rotated.splice(2..2, segment(0xe1, &body));
    add("rotated JPEG", rotated);
    files
}

fn webp(image: RgbImage) -> Vec<u8> {
    let mut file = Vec::new();
    let encoder = image_webp::WebPEncoder::new(&mut file);
    let (width, height) = image.dimensions();
    let encoded = encoder.encode(&image, width, height, image_webp::ColorType::Rgb8);
    encoded.expect("in memory");
    file
}

/// Builds a WebP file that declares its size but has no image data.
fn webp_header(width: u32, height: u32) -> Vec<u8> {
    let mut file = b"RIFF\x16\0\0\0WEBPVP8X\x0a\0\0\0\0\0\0\0".to_vec();
    for side in [width - 1, height - 1] {
        file.extend(&side.to_le_bytes()[..3]);
    }
    file
}

/// The body of an fcTL chunk for a frame of 8 x 8 pixels.
fn frame_control(sequence_number: u8) -> [u8; 26] {
    let mut body = [0; 26];
    body[3] = sequence_number;
    body[7] = 8;
    body[11] = 8;
    body[23] = 10;
    body
}

/// Returns files that must be rejected, each with a substring of the expected error.
fn invalid_files() -> Vec<(String, Vec<u8>, &'static str)> {
    let mut files: Vec<(String, Vec<u8>, &'static str)> = Vec::new();
    let mut add = |name: &str, bytes: &[u8], reason| {
        files.push((name.to_string(), bytes.to_vec(), reason));
    };
    add("empty file", b"", "empty");
    add("text", b"not at all an image, whatever its name", "not an image");
    add("PNG signature", b"\x89PNG\r\n\x1a\n", "truncated");
    add("GIF", b"GIF89a\x01\0\x01\0\0\0\0;", "GIF");
    add("animated WebP", b"RIFF\x1a\0\0\0WEBPVP8X\x0a\0\0\0\x02", "WebP");
    add("BMP", b"BM\x1a\0\0\0\0\0\0\0\x1a\0\0\0\x0c\0\0\0", "BMP");
    add("TIFF", b"II*\0\x08\0\0\0", "TIFF");
    add("huge PPM", b"P6 30000 30000 255\n", "too large");
    add("PGM without pixels", b"P5 0 0 255\n", "PNM");
    add("huge TGA", b"\0\0\x0a\0\0\0\0\0\0\0\0\0\xff\xff\xff\xff\x18\0", "too large");
    add("HEIC", b"\0\0\0\x18ftypheic\0\0\0\0", "HEIC");
    for (width, height) in [(30_000, 30_000), (65_000, 5_000), (16_384, 4_097)] {
        let name = format!("{width}x{height}");
        let header = png(&[png_header(width, height, 1, 0, false)]);
        add(&name, &header, "too large");
        let jpeg = with_size(FlatJpeg::new(16, 16, &[0]).encode(), width as u16, height as u16);
        // With DCT scaling, this size is within the limits, so the missing data is reported.
        let reason = if height == 4_097 { "corrupt" } else { "too large" };
        add(&name, &jpeg, reason);
    }
    add("long PNG", &png(&[png_header(65_536, 1, 1, 0, false)]), "too large");
    add("huge WebP", &webp_header(1 << 24, 1 << 24), "");
    add("WebP without pixels", &webp_header(9, 9), "WebP");
    add("zero-width PNG", &png(&[png_header(0, 5, 8, 0, false)]), "PNG");
    add("zero-width JPEG", &with_size(FlatJpeg::new(8, 8, &[0]).encode(), 0, 5), "JPEG");
    let valid = valid_files().into_iter();
    // A truncated animation still has a complete first frame.
    for (name, bytes) in valid.filter(|(name, _)| name != "animated PNG") {
        add(&format!("{name}, truncated"), &bytes[..bytes.len() * 3 / 5], "");
    }
    files.extend(invalid_jpegs());
    files
}

fn invalid_jpegs() -> Vec<(String, Vec<u8>, &'static str)> {
    let mut files: Vec<(String, Vec<u8>, &'static str)> = Vec::new();
    let mut add = |name: &str, bytes: &[u8], reason| {
        files.push((name.to_string(), bytes.to_vec(), reason));
    };
    let mut progressive = FlatJpeg::new(16, 16, &[0, 0, 0]);
    progressive.progressive = true;
    progressive.refinements = 100;
    add("JPEG with 100 refinement scans", &progressive.encode(), "scans");
    let mut segments = vec![0xff, 0xd8];
    for _ in 0..5000 {
        segments.extend(segment(0xfe, b""));
    }
    add("JPEG with only comments", &segments, "truncated");
    // The coefficient buffers of these files need 6 bytes per pixel.
    for progressive in [true, false] {
        let mut flat = FlatJpeg::new(8, 8, &[0, 0, 0]);
        flat.progressive = progressive;
        flat.separate_scans = !progressive;
        let name = format!("large JPEG, progressive {progressive}");
        add(&name, &with_size(flat.encode(), 10_000, 9000), "too large");
    }
    for marker in [0xc3, 0xc5, 0xcb] {
        let mut other = FlatJpeg::new(8, 8, &[0]).encode();
        let offset = frame_offset(&other);
        other[offset + 1] = marker;
        add(&format!("JPEG with frame marker {marker:x}"), &other, "JPEG");
    }
    add("JPEG with two components", &FlatJpeg::new(8, 8, &[0, 0]).encode(), "color space");
    files
}

/// Returns the offset of the start-of-frame marker in a JPEG file.
fn frame_offset(bytes: &[u8]) -> usize {
    let frame = |pair: &[u8]| pair[0] == 0xff && matches!(pair[1], 0xc0 | 0xc2);
    bytes.windows(2).position(frame).expect("a frame")
}

/// Changes the size in the header of a JPEG file.
fn with_size(mut bytes: Vec<u8>, width: u16, height: u16) -> Vec<u8> {
    let offset = frame_offset(&bytes);
    bytes[offset + 5..offset + 7].copy_from_slice(&height.to_be_bytes());
    bytes[offset + 7..offset + 9].copy_from_slice(&width.to_be_bytes());
    bytes
}

/// Returns files that reach the memory and time limits, or try to exceed them.
fn expensive_files() -> Vec<(String, Vec<u8>)> {
    let mut files = Vec::new();
    let mut add = |name: &str, bytes| files.push((name.to_string(), bytes));
    // Every start-of-image marker leads to the same scan, which never ends.
    let mut start_markers = b"IIRO".to_vec();
    for remaining in (1..=5_000u16).rev() {
        start_markers.extend(b"\xff\xd8\xff\xda");
        start_markers.extend((6 * remaining - 4).to_be_bytes());
    }
    start_markers.resize(20 << 20, 0);
    add("raw file full of start-of-image markers", start_markers);
    let bomb = deflate(&vec![0; 300 << 20]);
    let header = || png_header(8, 8, 8, 2, false);
    let pixels = chunk(b"IDAT", &deflate(&[0; 200]));
    add("PNG with 300 MiB for 8x8 pixels", png(&[header(), chunk(b"IDAT", &bomb)]));
    for (kind, head) in
        [(b"iCCP", &b"name\0\0"[..]), (b"zTXt", b"name\0\0"), (b"iTXt", b"name\0\x01\0\0\0")]
    {
        let inflating = chunk(kind, &[head, &bomb].concat());
        let name = format!("PNG with 300 MiB of {}", String::from_utf8_lossy(kind));
        add(&name, png(&[header(), inflating, pixels.clone()]));
    }
    add("PNG of 64 megapixels", black_png(16_384, 4096, 8, 6, false));
    add("panorama", black_png(30_000, 2000, 8, 0, false));
    add("interlaced PNG of 64 megapixels", black_png(8192, 8192, 1, 0, true));
    let large = |width, height, components: usize, sampling: (u8, u8)| {
        let mut flat = FlatJpeg::new(8, 8, &[0; 4][..components]);
        flat.components[0].0 = sampling.0;
        flat.components[0].1 = sampling.1;
        FlatJpeg { width, height, ..flat }
    };
    add("JPEG of 64 megapixels", large(8192, 8192, 1, (1, 1)).encode());
    let mut progressive = large(8192, 8192, 3, (1, 1));
    progressive.progressive = true;
    progressive.refinements = 30;
    add("progressive JPEG, 32 scans, of 64 megapixels", progressive.encode());
    let mut cmyk = large(9000, 5000, 4, (1, 1));
    cmyk.separate_scans = true;
    add("CMYK JPEG of 45 megapixels, component by component", cmyk.encode());
    let mut sampled = large(5000, 4000, 3, (4, 4));
    sampled.progressive = true;
    add("progressive JPEG, chroma subsampled by 4", sampled.encode());
    for (width, height) in [(1, 65_500), (65_500, 1)] {
        let mut strip = large(width, height, 3, (2, 2));
        add("strip", strip.encode());
        strip.progressive = true;
        add("progressive strip", strip.encode());
    }
    files
}

/// Mutates a randomly chosen file, possibly splicing in part of another.
fn mutate(files: &[(String, Vec<u8>)], rng: &mut Rng) -> (String, Vec<u8>) {
    let pick = |rng: &mut Rng| &files[rng.below(files.len() as u64) as usize];
    let (name, original) = pick(rng);
    let mut bytes = original.clone();
    for _ in 0..=rng.below(4) {
        let length = bytes.len() as u64;
        if length < 8 {
            break;
        }
        let offset = rng.below(length) as usize;
        let run = (rng.below(24) as usize).min(bytes.len() - offset);
        match rng.below(8) {
            0 => bytes[offset] = rng.next_u64() as u8,
            1 => bytes[offset] ^= 1 << rng.below(8),
            2 => bytes[offset] = [0x00, 0xff, 0x7f, 0x80][rng.below(4) as usize],
            3 => bytes.truncate(offset),
            4 => drop(bytes.drain(offset..offset + run)),
            5 => {
                let copy = bytes[offset..offset + run].to_vec();
                bytes.splice(offset..offset, copy);
            }
            6 => {
                let other = &pick(rng).1;
                let from = rng.below(other.len() as u64) as usize;
                bytes.truncate(offset);
                bytes.extend(&other[from..]);
            }
            _ => bytes[offset..offset + run].fill_with(|| rng.next_u64() as u8),
        }
    }
    if rng.chance(70) {
        fix_checksums(&mut bytes);
    }
    (name.clone(), bytes)
}

/// Recomputes the CRCs of a PNG file, so that the decoder reads the mutated chunks.
fn fix_checksums(bytes: &mut [u8]) {
    let mut offset = 8;
    while let Some(&[a, b, c, d]) = bytes.get(offset..offset + 4) {
        let end = (offset + 8).saturating_add(u32::from_be_bytes([a, b, c, d]) as usize);
        if !bytes.starts_with(b"\x89PNG") || end.saturating_add(4) > bytes.len() {
            return;
        }
        let checksum = crc32fast::hash(&bytes[offset + 4..end]);
        bytes[end..end + 4].copy_from_slice(&checksum.to_be_bytes());
        offset = end + 4;
    }
}

fn check_bombs(harness: &mut Harness) {
    for (name, bytes) in test_support::bombs::images() {
        harness.peak_bytes = 0;
        let before = Usage::of_current_thread().cpu_time;
        let error = harness.check(name, &bytes);
        let time = Usage::of_current_thread().cpu_time - before;
        println!("{name}: {time:?}, {} MiB, {error:?}", harness.peak_bytes >> 20);
        assert!(time <= BOMB_CPU_TIME_MAX && harness.peak_bytes <= BOMB_BYTES_MAX, "{name}");
        // The decoder skips the EXIF segments, so only that file is accepted.
        assert_eq!(error.is_none(), name.ends_with("EXIF segments"), "{name}");
    }
}

// This must be the only test in this file, because it measures the memory of the whole process.
#[test]
#[ignore = "needs downloads"]
fn malformed_images_are_handled_in_bounded_memory_and_time() {
    let mut harness = Harness::new();
    check_bombs(&mut harness);
    let valid = valid_files();
    for (name, bytes) in &valid {
        for model in [0, 1] {
            let error = harness.check_for(model, name, bytes);
            assert_eq!(error, None, "{name}");
        }
    }
    for (name, bytes, reason) in invalid_files() {
        let error = harness.check(&name, &bytes);
        let text = error.unwrap_or_else(|| panic!("{name}: accepted"));
        assert!(text.contains(reason), "{name}: {text}");
    }
    for (name, bytes) in expensive_files() {
        let started = Instant::now();
        let error = harness.check_for(1, &name, &bytes);
        let elapsed = started.elapsed();
        println!("{name}, {} bytes: {elapsed:?}, {error:?}", bytes.len());
        // These are exactly at the size limit, so they must not be rejected for their size.
        let is_too_large = error.is_some_and(|text| text.contains("too large"));
        assert!(!is_too_large || !name.ends_with("64 megapixels"), "{name}");
    }
    let mut rng = Rng::new(20_261_124);
    for index in 0..MUTATIONS {
        let (name, bytes) = mutate(&valid, &mut rng);
        harness.check(&format!("mutation {index} of {name}"), &bytes);
    }
    println!(
        "{} files accepted, {} rejected; at most {} MiB and {:?} per file",
        harness.accepted,
        harness.rejected,
        harness.peak_bytes >> 20,
        harness.slowest
    );
}
