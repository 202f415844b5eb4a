//! COCO's compressed run-length encoding of a binary mask, as `pycocotools.mask` reads it.
//!
//! The pixels are numbered column by column. Runs of background and of foreground alternate, and
//! the first run is background. From the fourth run on, a length is stored as its difference from
//! the length two runs earlier. Each number is a signed varint with five bits per character.

use std::ops::Range;

const FIRST_CHARACTER: u8 = b'0';
const DIGIT_BITS: u32 = 5;
const DIGIT_MASK: u8 = 0x1f;
const SIGN_BIT: u8 = 0x10;
const CONTINUATION_BIT: u8 = 0x20;
/// The number of leading runs that are stored as absolute lengths instead of differences.
const ABSOLUTE_RUNS: usize = 3;

/// Builds a mask's COCO run-length string from its runs of foreground, without holding its pixels.
#[derive(Default)]
pub(super) struct Encoder {
    text: String,
    run_count: usize,
    /// The lengths of the last background run and of the last foreground run.
    last_lengths: [i64; 2],
    /// The number of pixels that `text` covers.
    written: u64,
    /// Foreground that is not in `text` yet, because the next pixels may continue it.
    pending: Range<u64>,
}

impl Encoder {
    /// Marks `pixels` as foreground.
    ///
    /// # Panics
    /// If the pixels do not follow all earlier pixels.
    pub(super) fn add_foreground(&mut self, pixels: Range<u64>) {
        assert!(pixels.start >= self.pending.end, "the foreground must be added in order");
        if pixels.start > self.pending.end {
            self.write_pending();
            self.pending.start = pixels.start;
        }
        self.pending.end = pixels.end;
    }

    /// Returns the length of the text so far, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.text.len()
    }

    /// Returns the text of a mask with `pixel_count` pixels in all.
    pub(super) fn finish(mut self, pixel_count: u64) -> String {
        self.write_pending();
        if self.written < pixel_count {
            self.write_run(pixel_count);
        }
        self.text
    }

    fn write_pending(&mut self) {
        if !self.pending.is_empty() {
            self.write_run(self.pending.start);
            self.write_run(self.pending.end);
        }
    }

    /// Appends the run that ends before the pixel `end`.
    fn write_run(&mut self, end: u64) {
        let length = (end - self.written) as i64;
        let last_length = std::mem::replace(&mut self.last_lengths[self.run_count % 2], length);
        let mut rest = if self.run_count < ABSOLUTE_RUNS { length } else { length - last_length };
        self.written = end;
        self.run_count += 1;
        loop {
            let digit = rest as u8 & DIGIT_MASK;
            rest >>= DIGIT_BITS;
            let sign_extension = if digit & SIGN_BIT == 0 { 0 } else { -1 };
            if rest == sign_extension {
                self.text.push(char::from(FIRST_CHARACTER + digit));
                return;
            }
            self.text.push(char::from(FIRST_CHARACTER + (digit | CONTINUATION_BIT)));
        }
    }
}

/// Returns the number of pixels in the intersection and in the union of two encoded masks.
pub(crate) fn mask_overlap(first: &str, second: &str) -> (u64, u64) {
    let mut runs = [first, second].map(|text| decode(text).unwrap_or_default()).concat();
    runs.sort_by_key(|run| run.start);
    let mut sum = 0;
    let mut union = 0;
    let mut covered_end = 0;
    for run in runs {
        sum += run.end - run.start;
        union += run.end.saturating_sub(run.start.max(covered_end));
        covered_end = covered_end.max(run.end);
    }
    (sum - union, union)
}

/// Returns the runs of foreground pixels in an untrusted `text`, or `None` if the text is
/// malformed.
pub(super) fn decode(text: &str) -> Option<Vec<Range<u64>>> {
    let mut characters = text.bytes().peekable();
    let mut foreground = Vec::new();
    let mut last_lengths = [0; 2];
    let mut start: u64 = 0;
    let mut run = 0;
    while characters.peek().is_some() {
        let base = if run < ABSOLUTE_RUNS { 0 } else { last_lengths[run % 2] };
        let length = u64::checked_add_signed(base, read_number(&mut characters)?)?;
        let end = start.checked_add(length)?;
        if run % 2 == 1 {
            foreground.push(start..end);
        }
        last_lengths[run % 2] = length;
        start = end;
        run += 1;
    }
    Some(foreground)
}

fn read_number(characters: &mut impl Iterator<Item = u8>) -> Option<i64> {
    let mut number = 0;
    for position in 0..i64::BITS / DIGIT_BITS {
        let digit = characters.next()?.checked_sub(FIRST_CHARACTER)?;
        number |= i64::from(digit & DIGIT_MASK) << (position * DIGIT_BITS);
        if digit & CONTINUATION_BIT == 0 {
            // Shifting up and down again extends the sign.
            let unused_bits = i64::BITS - (position + 1) * DIGIT_BITS;
            return Some(number << unused_bits >> unused_bits);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    // tests/python/test_yolo.py compares the text with pycocotools.
    #[test]
    fn adjacent_runs_are_joined_and_decoded_again() {
        let mut encoder = Encoder::default();
        for pixels in [0..3, 3..40, 1_000..1_001, 1_002..9_000_000] {
            encoder.add_foreground(pixels);
        }
        let text = encoder.finish(9_000_000);
        assert_eq!(decode(&text), Some(vec![0..40, 1_000..1_001, 1_002..9_000_000]));
    }

    #[test]
    fn a_malformed_text_has_no_runs() {
        for text in ["O", "o", " ", &"o".repeat(40)] {
            assert_eq!(decode(text), None, "{text}");
        }
    }
}
