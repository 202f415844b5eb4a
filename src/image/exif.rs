//! Reads when and where a photograph was taken from its EXIF block (CIPA DC-008).
//!
//! The crate `kamadak-exif` parses the block. It keeps every entry of every directory, and
//! directories may overlap, so a block of 64 KB could take a gigabyte. `is_within_limits` therefore
//! runs first.

use ::exif::{Context, DateTime, Exif, In, Reader, Tag, Value};
use jiff::civil;

use crate::orientation::{read_integer, tiff_integer};

/// Maximum total number of entries in the directories of an EXIF block. A camera writes about a
/// hundred.
const ENTRIES_MAX: usize = 4_096;
/// Maximum number of values of a tag in `READ_TAGS`. A date has 20 characters.
const VALUES_MAX: u32 = 64;
/// Maximum number of linked top-level directories that the parser visits.
const CHAIN_LENGTH_MAX: usize = 8;
/// Size of a directory entry, which has a tag, a type, a count, and a value or its offset (TIFF
/// 6.0, section 2).
const ENTRY_BYTES: usize = 12;
// The types that a pointer to a directory may have.
const BYTE: u32 = 1;
const SHORT: u32 = 3;
const LONG: u32 = 4;
const IFD: u32 = 13;

const POINTER_TAGS: [Tag; 3] =
    [Tag::ExifIFDPointer, Tag::GPSInfoIFDPointer, Tag::InteropIFDPointer];
const READ_TAGS: [Tag; 6] = [
    Tag::GPSStatus,
    Tag::DateTimeOriginal,
    Tag::GPSLatitudeRef,
    Tag::GPSLatitude,
    Tag::GPSLongitudeRef,
    Tag::GPSLongitude,
];

/// When and where a photograph was taken.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Capture {
    /// The time on the camera's clock, in seconds since 1970. It has no time zone.
    pub taken_at: Option<i64>,
    /// The latitude and the longitude in degrees, which are negative in the south and in the west.
    pub position: Option<(f64, f64)>,
}

impl Capture {
    /// Parses an untrusted EXIF `block`. A value that is missing, damaged or impossible is `None`.
    pub fn parse(block: &[u8]) -> Capture {
        let mut block = block.to_vec();
        // An editor may leave a pointer that leads to arbitrary bytes, which then exceed the limits.
        // The time needs neither of these two directories, and the position needs only the second.
        for pointer in [Tag::InteropIFDPointer, Tag::GPSInfoIFDPointer] {
            if !is_within_limits(&block) {
                erase_entries(&mut block, pointer);
            }
        }
        if !is_within_limits(&block) {
            return Capture::default();
        }
        // The other entries remain usable if one entry is damaged.
        let parsed = Reader::new().continue_on_error(true).read_raw(block);
        let Ok(exif) = parsed.or_else(|error| error.distill_partial_result(drop)) else {
            return Capture::default();
        };
        Capture { taken_at: read_time(&exif), position: read_position(&exif) }
    }
}

fn read_time(exif: &Exif) -> Option<i64> {
    // TIFF/EP, which raw files follow, has the tag in the first directory.
    let in_first_directory = Tag(Context::Tiff, Tag::DateTimeOriginal.number());
    let text = read_text(exif, Tag::DateTimeOriginal).or(read_text(exif, in_first_directory))?;
    let DateTime { year, month, day, hour, minute, second, .. } =
        DateTime::from_ascii(text).ok()?;
    // The crate ignores what follows the seconds. A fraction or a zone does no harm, but `PM` does.
    if text.iter().any(|byte| !byte.is_ascii_digit() && !b" :.+-Z".contains(byte)) {
        return None;
    }
    // Python has no year 0, so it could not read the table.
    if year == 0 {
        return None;
    }
    let date = civil::Date::new(year as i16, month as i8, day as i8).ok()?;
    let time = civil::Time::new(hour as i8, minute as i8, second as i8, 0).ok()?;
    Some(date.to_datetime(time).duration_since(civil::date(1970, 1, 1).into()).as_secs())
}

fn read_position(exif: &Exif) -> Option<(f64, f64)> {
    let latitude = match read_text(exif, Tag::GPSLatitudeRef)? {
        b"N" => read_degrees(exif, Tag::GPSLatitude)?,
        b"S" => -read_degrees(exif, Tag::GPSLatitude)?,
        _ => return None,
    };
    let longitude = match read_text(exif, Tag::GPSLongitudeRef)? {
        b"E" => read_degrees(exif, Tag::GPSLongitude)?,
        b"W" => -read_degrees(exif, Tag::GPSLongitude)?,
        _ => return None,
    };
    // A camera without a GPS fix writes zeros, and the status "void".
    if (latitude, longitude) == (0.0, 0.0) && read_text(exif, Tag::GPSStatus) == Some(b"V") {
        return None;
    }
    // A phone without a fix writes 0/0. That is NaN, which fails these comparisons too.
    (latitude.abs() <= 90.0 && longitude.abs() <= 180.0).then_some((latitude, longitude))
}

fn read_degrees(exif: &Exif, tag: Tag) -> Option<f64> {
    let Value::Rational(parts) = &exif.get_field(tag, In::PRIMARY)?.value else { return None };
    let [degrees, minutes, seconds] = parts[..] else { return None };
    // Rounding can give exactly 60.
    if minutes.to_f64() > 60.0 || seconds.to_f64() > 60.0 {
        return None;
    }
    Some(degrees.to_f64() + minutes.to_f64() / 60.0 + seconds.to_f64() / 3_600.0)
}

fn read_text(exif: &Exif, tag: Tag) -> Option<&[u8]> {
    let Value::Ascii(texts) = &exif.get_field(tag, In::PRIMARY)?.value else { return None };
    texts.first().map(Vec::as_slice)
}

/// Visits each directory that the parser would visit, and checks the limits.
fn is_within_limits(block: &[u8]) -> bool {
    let mut directories = top_directories(block);
    let mut entry_count = 0;
    while let Some(directory) = directories.pop() {
        for entry in entries(block, directory) {
            entry_count += 1;
            let [tag, kind, count] = [0..2, 2..4, 4..8].map(|at| read_integer(block, &entry[at]));
            if entry_count > ENTRIES_MAX || has_number(&READ_TAGS, tag) && count > VALUES_MAX {
                return false;
            }
            if !has_number(&POINTER_TAGS, tag) {
                continue;
            }
            match (kind, count) {
                (BYTE, 1) => directories.push(entry[8].into()),
                (SHORT, 1) => directories.push(read_integer(block, &entry[8..10]) as usize),
                (LONG | IFD, 1) => directories.push(read_integer(block, &entry[8..]) as usize),
                // The parser reads such a pointer, finds no offset in it, and goes on.
                (_, 0 | 1) => {}
                // The parser would copy all the values, and then follow the first.
                _ => return false,
            }
        }
    }
    true
}

/// Overwrites the entries of `tag` with zeros, in the top-level image file directories (IFD0, IFD1
/// and so on) and in the EXIF IFD.
fn erase_entries(block: &mut [u8], tag: Tag) {
    let mut directories = top_directories(block);
    if let Some(offset) = tiff_integer(block, Tag::ExifIFDPointer.number().into()) {
        directories.push(offset as usize);
    }
    for directory in directories {
        for index in 0..entries(block, directory).len() {
            let start = directory + 2 + index * ENTRY_BYTES;
            if has_number(&[tag], read_integer(block, &block[start..start + 2])) {
                block[start..start + ENTRY_BYTES].fill(0);
            }
        }
    }
}

fn has_number(tags: &[Tag], number: u32) -> bool {
    tags.iter().any(|tag| u32::from(tag.number()) == number)
}

/// Returns the offsets of the top-level image file directories (IFDs), which form a linked list.
fn top_directories(block: &[u8]) -> Vec<usize> {
    let mut directories = Vec::new();
    // The position of the next offset. The first offset is at byte 4 of the TIFF header.
    let mut link = 4;
    while directories.len() < CHAIN_LENGTH_MAX
        && let Some(bytes) = block.get(link..link + 4)
        && let directory @ 1.. = read_integer(block, bytes) as usize
    {
        directories.push(directory);
        link = directory + 2 + ENTRY_BYTES * entries(block, directory).len();
    }
    directories
}

/// Returns the entries of the directory at `offset`, as far as they are within `block`.
fn entries(block: &[u8], offset: usize) -> &[[u8; ENTRY_BYTES]] {
    let Some((count, rest)) = block.get(offset..).and_then(<[u8]>::split_first_chunk::<2>) else {
        return &[];
    };
    let all = rest.as_chunks().0;
    &all[..all.len().min(read_integer(block, count) as usize)]
}

#[cfg(test)]
mod tests {
    use test_support::forge::{TIFF_HEADER, tiff_directory};

    use super::*;

    /// Parses a block with a date of `date_bytes`, and with this many `pointers` to a directory of
    /// 100 entries.
    fn time_of(date_bytes: u32, pointers: u32) -> Option<i64> {
        // The date follows the header (8 bytes) and the directory (6 bytes, plus 12 per entry). The
        // tag 0x9003 is `DateTimeOriginal`, and 0x8769 is `ExifIFDPointer`.
        let date_offset = 26 + 12 * pointers;
        let mut entries = vec![(0x9003, 2, date_bytes, date_offset)];
        entries.extend((0..pointers).map(|_| (0x8769, 4, 1, date_offset + 20)));
        let other = tiff_directory(&[(0x9999, 4, 1, 0); 100]);
        let block = [TIFF_HEADER, &tiff_directory(&entries), b"1970:01:01 00:01:02\0", &other];
        Capture::parse(&block.concat()).taken_at
    }

    #[test]
    fn a_broken_pointer_does_not_hide_the_time() {
        for pointer in [Tag::GPSInfoIFDPointer, Tag::InteropIFDPointer] {
            // The pointer leads back to its own directory, or it has two values.
            for count in [1, 2] {
                let entries = [(0x9003, 2, 20, 38), (pointer.number(), 4, count, 8)];
                let block = [TIFF_HEADER, &tiff_directory(&entries), b"1970:01:01 00:01:02\0"];
                assert_eq!(Capture::parse(&block.concat()).taken_at, Some(62));
            }
        }
    }

    #[test]
    fn a_block_beyond_a_limit_is_not_parsed() {
        assert_eq!(time_of(VALUES_MAX, 40), Some(62));
        assert_eq!(time_of(VALUES_MAX, 41), None);
        assert_eq!(time_of(VALUES_MAX + 1, 1), None);
    }
}
