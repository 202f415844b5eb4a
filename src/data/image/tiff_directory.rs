//! Looks up entries in the image file directories (IFDs) of a TIFF file or an EXIF block.
//!
//! Cameras and editors often write an entry in another type than the standard prescribes, so a
//! number may have any type that Pillow reads. The bytes are untrusted. A lookup copies nothing,
//! and reads one directory, so directories that overlap or form a cycle do no harm.

/// An image file directory (TIFF 6.0, section 2), or its equivalent in BigTIFF.
#[derive(Clone, Copy)]
pub(crate) struct Directory<'a> {
    file: &'a [u8],
    offset: usize,
    order: ByteOrder,
    /// The size of a count or an offset in an entry: 4, or 8 in BigTIFF.
    word_bytes: usize,
}

impl<'a> Directory<'a> {
    /// Returns the first directory of `file`. Ignores the magic number, which raw formats change.
    pub(crate) fn first(file: &'a [u8]) -> Option<Directory<'a>> {
        let order = match file.get(..2)? {
            b"II" => ByteOrder::Little,
            b"MM" => ByteOrder::Big,
            _ => return None,
        };
        let word_bytes = if is_big_tiff(file) { 8 } else { 4 };
        let offset = order.read(file.get(word_bytes..2 * word_bytes)?).try_into().ok()?;
        Some(Directory { file, offset, order, word_bytes })
    }

    /// Returns the directory to which the entry `tag` points.
    pub(crate) fn child(self, tag: u16) -> Option<Directory<'a>> {
        Some(Directory { offset: self.get(tag)?.integer()? as usize, ..self })
    }

    /// Returns the directory that follows this one in the file's chain, unless that is this one.
    pub(crate) fn next(self) -> Option<Directory<'a>> {
        let (count, rest) = self.entries()?;
        let link = rest.get(count.checked_mul(self.entry_bytes())?..)?.get(..self.word_bytes)?;
        let offset = self.order.read(link).try_into().ok()?;
        (offset != 0 && offset != self.offset).then_some(Directory { offset, ..self })
    }

    fn entry_bytes(self) -> usize {
        4 + 2 * self.word_bytes
    }

    /// Returns the declared number of entries, and the file from the first entry on.
    fn entries(self) -> Option<(usize, &'a [u8])> {
        let count_bytes = if self.word_bytes == 8 { 8 } else { 2 };
        let (count, rest) = self.file.get(self.offset..)?.split_at_checked(count_bytes)?;
        Some((self.order.read(count).try_into().ok()?, rest))
    }

    /// Returns the first entry of `tag` that has a known type, and values within the file.
    pub(crate) fn get(self, tag: u16) -> Option<Entry<'a>> {
        let (count, rest) = self.entries()?;
        let entries = rest.chunks_exact(self.entry_bytes()).take(count);
        let mut matches = entries.filter(|entry| self.order.read(&entry[..2]) == u64::from(tag));
        matches.find_map(|entry| self.parse(entry))
    }

    /// Parses a tag, a type, a count, and a word with the values or their offset.
    fn parse(self, entry: &'a [u8]) -> Option<Entry<'a>> {
        let Directory { file, order, .. } = self;
        let (kind, value_bytes) = kind_and_size(order.read(&entry[2..4]))?;
        let (count, word) = entry[4..].split_at(self.word_bytes);
        let length = usize::try_from(order.read(count)).ok()?.checked_mul(value_bytes)?;
        let bytes = match word.get(..length) {
            Some(inline) => inline,
            None => file.get(usize::try_from(order.read(word)).ok()?..)?.get(..length)?,
        };
        (length > 0).then_some(Entry { bytes, kind, value_bytes, order })
    }
}

/// Returns the first value of `tag` in the first directory of `file`, if it is an integer.
pub(crate) fn tiff_integer(file: &[u8], tag: u16) -> Option<u32> {
    tiff_entry(file, tag)?.integer()
}

/// Returns the entry `tag` in the first directory of `file`.
pub(crate) fn tiff_entry(file: &[u8], tag: u16) -> Option<Entry<'_>> {
    Directory::first(file)?.get(tag)
}

/// Returns whether this is a TIFF file with 64-bit offsets, which no camera writes.
pub(crate) fn is_big_tiff(file: &[u8]) -> bool {
    matches!(file.get(..4), Some(b"II+\0" | b"MM\0+"))
}

/// The values of one tag. There is at least one.
#[derive(Clone, Copy)]
pub(crate) struct Entry<'a> {
    bytes: &'a [u8],
    kind: Kind,
    value_bytes: usize,
    order: ByteOrder,
}

impl<'a> Entry<'a> {
    /// Returns the values, if their type is BYTE, ASCII or UNDEFINED.
    pub(crate) fn bytes(self) -> Option<&'a [u8]> {
        matches!(self.kind, Kind::Bytes).then_some(self.bytes)
    }

    /// Returns the bytes before the first NUL, if the type is BYTE, ASCII or UNDEFINED.
    pub(crate) fn text(self) -> Option<&'a [u8]> {
        self.bytes()?.split(|byte| *byte == 0).next()
    }

    /// Returns the values, whatever their type. A fraction with the denominator 0 is not finite.
    pub(crate) fn numbers(self) -> impl ExactSizeIterator<Item = f64> {
        let order = self.order;
        self.bytes.chunks_exact(self.value_bytes).map(move |value| match self.kind {
            Kind::Bytes | Kind::Unsigned => order.read(value) as f64,
            Kind::Signed => order.read_signed(value) as f64,
            Kind::Fraction => order.read(&value[..4]) as f64 / order.read(&value[4..]) as f64,
            Kind::SignedFraction => {
                order.read_signed(&value[..4]) as f64 / order.read_signed(&value[4..]) as f64
            }
            Kind::Float => f32::from_bits(order.read(value) as u32).into(),
            Kind::Double => f64::from_bits(order.read(value)),
        })
    }

    /// Returns the first value, if it is a whole number that fits. Pillow also ignores further
    /// values of a tag that should have one.
    pub(crate) fn integer(self) -> Option<u32> {
        let number = self.numbers().next()?;
        (f64::from(number as u32) == number).then_some(number as u32)
    }
}

/// How the values of an entry are encoded.
#[derive(Clone, Copy)]
enum Kind {
    Bytes,
    Unsigned,
    Signed,
    Fraction,
    SignedFraction,
    Float,
    Double,
}

/// Returns the encoding of the TIFF type with this `number`, and the bytes per value.
fn kind_and_size(number: u64) -> Option<(Kind, usize)> {
    Some(match number {
        // BYTE, ASCII and UNDEFINED.
        1 | 2 | 7 => (Kind::Bytes, 1),
        3 => (Kind::Unsigned, 2),
        // LONG and IFD.
        4 | 13 => (Kind::Unsigned, 4),
        5 => (Kind::Fraction, 8),
        6 => (Kind::Signed, 1),
        8 => (Kind::Signed, 2),
        9 => (Kind::Signed, 4),
        10 => (Kind::SignedFraction, 8),
        11 => (Kind::Float, 4),
        12 => (Kind::Double, 8),
        16 => (Kind::Unsigned, 8),
        _ => return None,
    })
}

#[derive(Clone, Copy)]
enum ByteOrder {
    Little,
    Big,
}

impl ByteOrder {
    /// Decodes an unsigned integer of up to 8 bytes.
    fn read(self, bytes: &[u8]) -> u64 {
        let add = |sum: u64, byte: &u8| sum << 8 | u64::from(*byte);
        match self {
            ByteOrder::Little => bytes.iter().rev().fold(0, add),
            ByteOrder::Big => bytes.iter().fold(0, add),
        }
    }

    /// Decodes a signed integer of 1 to 8 bytes.
    fn read_signed(self, bytes: &[u8]) -> i64 {
        let unused_bits = 64 - 8 * bytes.len();
        (self.read(bytes) << unused_bits) as i64 >> unused_bits
    }
}
