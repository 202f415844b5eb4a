//! Reads when and where a photograph was taken from its EXIF block (CIPA DC-008).

use jiff::civil;

use crate::tiff_directory::Directory;

// The tags that point from the first directory to the others.
const EXIF_DIRECTORY: u16 = 0x8769;
const GPS_DIRECTORY: u16 = 0x8825;

const DATE_TIME_ORIGINAL: u16 = 0x9003;

// The tags of the GPS directory.
const LATITUDE_SIDE: u16 = 1;
const LATITUDE: u16 = 2;
const LONGITUDE_SIDE: u16 = 3;
const LONGITUDE: u16 = 4;
const STATUS: u16 = 9;

/// The form of a time, in which 0 stands for any digit.
const TIME_PATTERN: &[u8] = b"0000:00:00 00:00:00";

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
        let Some(first) = Directory::first(block) else { return Capture::default() };
        let usual = first.child(EXIF_DIRECTORY).and_then(|exif| exif.get(DATE_TIME_ORIGINAL));
        // TIFF/EP, which raw files follow, has the tag in the first directory.
        let time = usual.or_else(|| first.get(DATE_TIME_ORIGINAL));
        Capture {
            taken_at: time.and_then(|time| parse_time(time.text()?)),
            position: first.child(GPS_DIRECTORY).and_then(read_position),
        }
    }
}

fn parse_time(text: &[u8]) -> Option<i64> {
    let (time, rest) = text.split_at_checked(TIME_PATTERN.len())?;
    let form = time.iter().map(|byte| if byte.is_ascii_digit() { &b'0' } else { byte });
    // A fraction or a zone after the seconds does no harm, but `PM` does.
    let is_harmless = |byte: &u8| byte.is_ascii_digit() || b" :.+-Z".contains(byte);
    if !form.eq(TIME_PATTERN) || !rest.iter().all(is_harmless) {
        return None;
    }
    let [century, year, month, day, hour, minute, second] = [0, 2, 5, 8, 11, 14, 17]
        .map(|start| (10 * (time[start] - b'0') + (time[start + 1] - b'0')) as i8);
    let year = 100 * i16::from(century) + i16::from(year);
    // Python has no year 0, so it could not read the table.
    if year == 0 {
        return None;
    }
    let time = civil::DateTime::new(year, month, day, hour, minute, second, 0).ok()?;
    Some(time.duration_since(civil::date(1970, 1, 1).into()).as_secs())
}

fn read_position(gps: Directory) -> Option<(f64, f64)> {
    let text = |tag| gps.get(tag)?.text();
    let latitude = match text(LATITUDE_SIDE)? {
        b"N" => read_degrees(gps, LATITUDE)?,
        b"S" => -read_degrees(gps, LATITUDE)?,
        _ => return None,
    };
    let longitude = match text(LONGITUDE_SIDE)? {
        b"E" => read_degrees(gps, LONGITUDE)?,
        b"W" => -read_degrees(gps, LONGITUDE)?,
        _ => return None,
    };
    // A camera without a GPS fix writes zeros, and the status "void".
    if (latitude, longitude) == (0.0, 0.0) && text(STATUS) == Some(b"V") {
        return None;
    }
    (latitude.abs() <= 90.0 && longitude.abs() <= 180.0).then_some((latitude, longitude))
}

/// Adds up degrees, minutes and seconds, of which the last two may be missing.
fn read_degrees(gps: Directory, tag: u16) -> Option<f64> {
    let parts = gps.get(tag)?.numbers();
    if parts.len() > 3 {
        return None;
    }
    let mut degrees = 0.0;
    // Rounding can give exactly 60 minutes or seconds.
    for (part, (per_degree, max)) in parts.zip([(1.0, 180.0), (60.0, 60.0), (3_600.0, 60.0)]) {
        // A phone without a fix writes 0/0, which is NaN. A negative part is ambiguous, because its
        // sign may either repeat or reverse the side.
        if !(0.0..=max).contains(&part) {
            return None;
        }
        degrees += part / per_degree;
    }
    Some(degrees)
}

#[cfg(test)]
mod tests {
    use test_support::forge::{TIFF_HEADER, tiff_directory};

    use super::*;

    #[test]
    fn a_broken_pointer_does_not_hide_the_time() {
        for pointer in [EXIF_DIRECTORY, GPS_DIRECTORY] {
            // The pointer leads back to its own directory, has two values, or leaves the block.
            for (count, offset) in [(1, 8), (2, 8), (1, u32::MAX), (u32::MAX, 8)] {
                let entries = [(DATE_TIME_ORIGINAL, 2, 20, 38), (pointer, 4, count, offset)];
                let block = [TIFF_HEADER, &tiff_directory(&entries), b"1970:01:01 00:01:02\0"];
                assert_eq!(Capture::parse(&block.concat()).taken_at, Some(62));
            }
        }
    }
}
