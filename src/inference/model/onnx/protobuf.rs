//! A minimal zero-copy reader and writer for the protobuf wire format.
//!
//! See "Encoding" in the Protocol Buffers documentation.

use super::error::OnnxError;

/// Maximum length of a repeated field. Bounds memory use, because the list of slices can be larger
/// than the file.
const FIELDS_MAX: usize = 1 << 20;

/// A field of a message.
pub(crate) struct Field<'a> {
    /// The field number in the `.proto` definition.
    pub(crate) number: u64,
    /// The payload.
    pub(crate) value: Value<'a>,
    /// Offset of the field's tag in the message.
    pub(crate) start: usize,
    /// Offset just past the field's payload.
    pub(crate) end: usize,
}

/// The payload of a field.
#[derive(Clone, Copy)]
pub(crate) enum Value<'a> {
    /// A variable-length integer.
    Varint(u64),
    /// A string, a nested message, a packed array or a fixed-width number.
    Bytes(&'a [u8]),
}

/// Iterates over the fields of a message.
pub(crate) struct Fields<'a> {
    message: &'a [u8],
    position: usize,
}

/// Returns an iterator over the fields of `message`. It ends after the first error.
pub(crate) fn fields(message: &[u8]) -> Fields<'_> {
    Fields { message, position: 0 }
}

impl<'a> Fields<'a> {
    fn read_varint(&mut self) -> Option<u64> {
        let mut value = 0;
        for shift in (0..64).step_by(7) {
            let byte = *self.message.get(self.position)?;
            self.position += 1;
            value |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Some(value);
            }
        }
        None
    }

    fn read_bytes(&mut self, length: u64) -> Option<Value<'a>> {
        let end = self.position.checked_add(usize::try_from(length).ok()?)?;
        let bytes = self.message.get(self.position..end)?;
        self.position = end;
        Some(Value::Bytes(bytes))
    }

    fn read_field(&mut self) -> Option<Field<'a>> {
        let start = self.position;
        // ONNX Runtime's parser may drop the high bits of a longer tag, and see another field.
        let tag = self.read_varint().filter(|tag| *tag <= u32::MAX.into())?;
        // The low three bits are the wire type: varint, 64-bit, length-delimited or 32-bit.
        let value = match tag & 7 {
            0 => Value::Varint(self.read_varint()?),
            1 => self.read_bytes(8)?,
            2 => {
                let length = self.read_varint()?;
                self.read_bytes(length)?
            }
            5 => self.read_bytes(4)?,
            _ => return None,
        };
        Some(Field { number: tag >> 3, value, start, end: self.position })
    }
}

impl<'a> Iterator for Fields<'a> {
    type Item = Result<Field<'a>, OnnxError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.position == self.message.len() {
            return None;
        }
        let field = self.read_field();
        if field.is_none() {
            self.position = self.message.len();
        }
        Some(field.ok_or(OnnxError::Malformed))
    }
}

/// Returns the payloads of all non-varint fields with this number.
///
/// # Errors
/// The message is malformed, or has more than a million such fields.
pub fn get_repeated(message: &[u8], number: u64) -> Result<Vec<&[u8]>, OnnxError> {
    let mut payloads = Vec::new();
    for field in fields(message) {
        let field = field?;
        if field.number == number
            && let Value::Bytes(bytes) = field.value
        {
            payloads.push(bytes);
        }
        if payloads.len() > FIELDS_MAX {
            return Err(OnnxError::TooManyItems(FIELDS_MAX));
        }
    }
    Ok(payloads)
}

/// Returns the payload of the last non-varint field with this number. An absent field yields an
/// empty slice, which parses as an empty message.
///
/// # Errors
/// As for [`get_repeated`].
pub fn get_bytes(message: &[u8], number: u64) -> Result<&[u8], OnnxError> {
    Ok(get_repeated(message, number)?.pop().unwrap_or_default())
}

/// Returns the string field with this number, replacing invalid UTF-8.
pub(crate) fn get_string(message: &[u8], number: u64) -> Result<String, OnnxError> {
    Ok(String::from_utf8_lossy(get_bytes(message, number)?).into())
}

/// Returns the last varint field with this number, as protobuf specifies for a duplicate.
pub fn get_integer(message: &[u8], number: u64) -> Option<u64> {
    let values = fields(message).map_while(Result::ok).filter_map(|field| match field.value {
        Value::Varint(value) if field.number == number => Some(value),
        _ => None,
    });
    values.last()
}

/// Returns all integers of a repeated field, whether it is packed or not.
pub(crate) fn get_integers(message: &[u8], number: u64) -> Result<Vec<u64>, OnnxError> {
    let mut integers = Vec::new();
    for field in fields(message) {
        let field = field?;
        match field.value {
            _ if field.number != number => {}
            Value::Varint(value) => integers.push(value),
            Value::Bytes(packed) => integers.extend(unpack_varints(packed).take(FIELDS_MAX + 1)),
        }
        if integers.len() > FIELDS_MAX {
            return Err(OnnxError::TooManyItems(FIELDS_MAX));
        }
    }
    Ok(integers)
}

/// Iterates over the integers of a packed field.
pub(crate) fn unpack_varints(packed: &[u8]) -> impl Iterator<Item = u64> {
    let mut reader = fields(packed);
    std::iter::from_fn(move || reader.read_varint())
}

fn encode_varint(mut value: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while value > 0x7f {
        bytes.push(value as u8 | 0x80);
        value >>= 7;
    }
    bytes.push(value as u8);
    bytes
}

/// Encodes the tag and the length prefix of a length-delimited field.
pub(crate) fn encode_header(number: u64, length: usize) -> Vec<u8> {
    [encode_varint(number << 3 | 2), encode_varint(length as u64)].concat()
}

/// Like [`encode_header`], but the result has the same size for any `length` below 32 GiB. Parsers
/// accept the redundant bytes.
pub(crate) fn encode_padded_header(number: u64, length: u64) -> Vec<u8> {
    assert!(length < 1 << 35, "the length fits in five groups of seven bits");
    let mut header = encode_varint(number << 3 | 2);
    header.extend([0, 7, 14, 21].map(|shift| (length >> shift) as u8 | 0x80));
    header.push((length >> 28) as u8);
    header
}

/// Encodes a length-delimited field.
pub(crate) fn field(number: u64, content: &[u8]) -> Vec<u8> {
    [&encode_header(number, content.len()), content].concat()
}

/// Encodes a varint field.
pub(crate) fn encode_integer(number: u64, value: u64) -> Vec<u8> {
    [encode_varint(number << 3), encode_varint(value)].concat()
}

/// Encodes a field of the type `float`.
pub(crate) fn encode_float(number: u64, value: f32) -> Vec<u8> {
    [encode_varint(number << 3 | 5), value.to_le_bytes().into()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn iteration_ends_after_an_error() {
        let invalid_wire_type = vec![0x0f];
        let message = [encode_integer(1, 5), invalid_wire_type, encode_integer(1, 6)].concat();
        let numbers: Vec<_> =
            fields(&message).map(|field| field.map(|field| field.number)).collect();
        assert_eq!(numbers, [Ok(1), Err(OnnxError::Malformed)]);
    }

    #[test]
    fn the_last_duplicate_wins() {
        let message = [encode_integer(1, 5), encode_integer(1, 6), encode_integer(2, 7)].concat();
        assert_eq!(get_integer(&message, 1), Some(6));
    }

    #[test]
    fn a_tag_longer_than_32_bits_is_rejected() {
        assert_eq!(get_bytes(&field((1 << 29) - 1, b"a"), (1 << 29) - 1), Ok(&b"a"[..]));
        assert_eq!(get_bytes(&field((1 << 29) + 7, b"a"), 7), Err(OnnxError::Malformed));
    }
}
