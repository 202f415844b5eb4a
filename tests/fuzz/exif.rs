//! The fuzz target for `--metadata`: an EXIF block, alone or within an image file.

use dlc_image::Format;
use dlc_image::exif::Capture;
use dlc_image::metadata::FileMetadata;
use test_support::forge;

pub fn read(bytes: &[u8]) {
    if let Some((latitude, longitude)) = Capture::parse(bytes).position {
        assert!(latitude.abs() <= 90.0 && longitude.abs() <= 180.0);
    }
    // libheif runs only in a sandbox, which the fuzzer does not serve.
    if Format::detect(bytes) != Ok(Format::Heif) {
        let _ = FileMetadata::read(bytes);
    }
}

/// Returns an EXIF block with a time and a position, alone and in a JPEG and a PNG file.
pub fn seeds() -> Vec<Vec<u8>> {
    let first = forge::tiff_directory(&[(0x9003, 2, 20, 92), (0x8825, 4, 1, 38)]);
    let [north, west] = [b"N\0\0\0", b"W\0\0\0"].map(|text| u32::from_be_bytes(*text));
    let gps =
        forge::tiff_directory(&[(1, 2, 2, north), (2, 5, 3, 112), (3, 2, 2, west), (4, 5, 3, 112)]);
    let block = [forge::TIFF_HEADER, &first, &gps, b"2020:02:29 23:59:58\0", &[1; 24]].concat();
    assert!(matches!(Capture::parse(&block), Capture { taken_at: Some(_), position: Some(_) }));

    let segment = forge::segment(0xe1, &[b"Exif\0\0", &block[..]].concat());
    let png = [
        b"\x89PNG\r\n\x1a\n".to_vec(),
        forge::png_header(1, 1, 8, 0, false),
        forge::chunk(b"IDAT", &[]),
        forge::chunk(b"eXIf", &block),
    ];
    vec![[b"\xff\xd8", &segment[..]].concat(), png.concat(), block]
}

/// Returns an EXIF block whose directories overlap, and a block whose date is millions of empty
/// texts.
pub fn bombs() -> Vec<Vec<u8>> {
    // The count of each further directory is the low half of the value of an entry.
    let pointers = Vec::from_iter((0..5_000).map(|entry| (0x8769, 4, 1, 20 + 12 * entry)));
    let date = forge::tiff_directory(&[(0x9003, 2, 2 << 20, 26)]);
    vec![
        [forge::TIFF_HEADER, &forge::tiff_directory(&pointers)].concat(),
        [forge::TIFF_HEADER, &date, &vec![0; 2 << 20]].concat(),
    ]
}
