//! Reads and writes the fields of Protocol Buffers, of which an ONNX file consists.
//!
//! *Source*: "Encoding" in the documentation of Protocol Buffers.

pub const MALFORMED: &str =
    "it is not an ONNX file, or a part of it is missing: export the network again";
/// Fields with the same number in one message. A list of them takes more memory than the file.
const FIELDS_MAX: usize = 1 << 20;

/// A field of a message.
pub struct Field<'a> {
    pub number: u64,
    pub value: Value<'a>,
    /// Where it begins and ends in the message.
    pub begin: usize,
    pub end: usize,
}

#[derive(Clone, Copy)]
pub enum Value<'a> {
    Number(u64),
    /// A text, or a message.
    Bytes(&'a [u8]),
}

/// Iterates over the fields of a message.
pub struct Fields<'a> {
    message: &'a [u8],
    place: usize,
}

pub fn fields(message: &[u8]) -> Fields<'_> {
    Fields { message, place: 0 }
}

impl<'a> Fields<'a> {
    fn number(&mut self) -> Option<u64> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let byte = *self.message.get(self.place)?;
            self.place += 1;
            number |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Some(number);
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

/// The texts or messages in the fields with this number.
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

/// The last of them. Empty if there is none, as if it had no fields.
pub fn last(message: &[u8], number: u64) -> Result<&[u8], String> {
    Ok(all(message, number)?.pop().unwrap_or_default())
}

/// The text in the field with this number.
pub fn text(message: &[u8], number: u64) -> Result<String, String> {
    Ok(String::from_utf8_lossy(last(message, number)?).into())
}

/// The integer in the field with this number.
pub fn number(message: &[u8], number: u64) -> Option<u64> {
    fields(message).map_while(Result::ok).find_map(|field| match field.value {
        Value::Number(value) if field.number == number => Some(value),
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

/// Begins a field whose content has this length.
pub fn header(number: u64, length: usize) -> Vec<u8> {
    [varint(number << 3 | 2), varint(length as u64)].concat()
}

/// A field with a text or a message.
pub fn field(number: u64, content: &[u8]) -> Vec<u8> {
    [&header(number, content.len()), content].concat()
}

/// A field with an integer.
pub fn integer(number: u64, value: u64) -> Vec<u8> {
    [varint(number << 3), varint(value)].concat()
}
