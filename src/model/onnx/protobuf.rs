//! A minimal zero-copy reader and writer for the protobuf wire format.
//!
//! See "Encoding" in the Protocol Buffers documentation.

/// The error message for any file that cannot be parsed.
pub const MALFORMED: &str = "the file is truncated or is not an ONNX file: export the model again";
/// Maximum length of a repeated field. Bounds memory use, because the list of slices can be larger
/// than the file.
const FIELDS_MAX: usize = 1 << 20;

/// A field of a message.
pub struct Field<'a> {
    /// The field number in the `.proto` definition.
    pub number: u64,
    /// The payload.
    pub value: Value<'a>,
    /// Offset of the field's tag in the message.
    pub begin: usize,
    /// Offset just past the field's payload.
    pub end: usize,
}

/// The payload of a field.
#[derive(Clone, Copy)]
pub enum Value<'a> {
    /// A variable-length integer.
    Number(u64),
    /// A string, a nested message, a packed array or a fixed-width number.
    Bytes(&'a [u8]),
}

/// Iterates over the fields of a message.
pub struct Fields<'a> {
    message: &'a [u8],
    place: usize,
}

/// Returns an iterator over the fields of `message`. Stop iterating at the first error.
pub fn fields(message: &[u8]) -> Fields<'_> {
    Fields { message, place: 0 }
}

impl<'a> Fields<'a> {
    fn number(&mut self) -> Option<u64> {
        let mut value = 0;
        for shift in (0..64).step_by(7) {
            let byte = *self.message.get(self.place)?;
            self.place += 1;
            value |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Some(value);
            }
        }
        None
    }

    fn bytes(&mut self, length: u64) -> Option<Value<'a>> {
        let end = self.place.checked_add(usize::try_from(length).ok()?)?;
        let bytes = self.message.get(self.place..end)?;
        self.place = end;
        Some(Value::Bytes(bytes))
    }

    fn field(&mut self) -> Option<Field<'a>> {
        let begin = self.place;
        let key = self.number()?;
        let value = match key & 7 {
            0 => Value::Number(self.number()?),
            1 => self.bytes(8)?,
            2 => {
                let length = self.number()?;
                self.bytes(length)?
            }
            5 => self.bytes(4)?,
            _ => return None,
        };
        Some(Field { number: key >> 3, value, begin, end: self.place })
    }
}

impl<'a> Iterator for Fields<'a> {
    type Item = Result<Field<'a>, String>;

    fn next(&mut self) -> Option<Self::Item> {
        (self.place < self.message.len()).then(|| self.field().ok_or_else(|| MALFORMED.into()))
    }
}

/// Returns the payloads of all non-varint fields with this number.
pub fn all(message: &[u8], number: u64) -> Result<Vec<&[u8]>, String> {
    let mut found = Vec::new();
    for field in fields(message) {
        let field = field?;
        if let (true, Value::Bytes(bytes)) = (field.number == number, field.value) {
            found.push(bytes);
        }
        if found.len() > FIELDS_MAX {
            return Err(MALFORMED.into());
        }
    }
    Ok(found)
}

/// Returns the payload of the last non-varint field with this number. An absent field yields an
/// empty slice, which parses as an empty message.
pub fn last(message: &[u8], number: u64) -> Result<&[u8], String> {
    Ok(all(message, number)?.pop().unwrap_or_default())
}

/// Returns the string field with this number, replacing invalid UTF-8.
pub fn text(message: &[u8], number: u64) -> Result<String, String> {
    Ok(String::from_utf8_lossy(last(message, number)?).into())
}

/// Returns the first varint field with this number.
pub fn number(message: &[u8], field_number: u64) -> Option<u64> {
    fields(message).map_while(Result::ok).find_map(|field| match field.value {
        Value::Number(value) if field.number == field_number => Some(value),
        _ => None,
    })
}

fn varint(mut number: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while number > 0x7f {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
    bytes
}

/// Encodes the tag and the length prefix of a length-delimited field.
pub fn header(number: u64, length: usize) -> Vec<u8> {
    [varint(number << 3 | 2), varint(length as u64)].concat()
}

/// Encodes a length-delimited field.
pub fn field(number: u64, content: &[u8]) -> Vec<u8> {
    [&header(number, content.len()), content].concat()
}

/// Encodes a varint field.
pub fn integer(number: u64, value: u64) -> Vec<u8> {
    [varint(number << 3), varint(value)].concat()
}
