//! Reads the row count and the recorded model from the footer of an untrusted Parquet file.
//!
//! The decoder of the crate `parquet` builds the whole schema and all row groups, which can take
//! far more memory than a forged footer has bytes. This reader skips them without allocating. The
//! footer is the struct `FileMetaData` of `parquet.thrift`, in Thrift's compact protocol.

/// The key of a file's [`ModelRecord`](dlc_types::model::ModelRecord) in its metadata.
pub(crate) const MODEL_KEY: &str = "dlc.model";
/// The maximum depth of nested values. Parquet's own structs are about half as deep.
const DEPTH_MAX: usize = 16;

// The types of the compact protocol.
const TRUE: u8 = 1;
const FALSE: u8 = 2;
const BYTE: u8 = 3;
const I16: u8 = 4;
const I32: u8 = 5;
const I64: u8 = 6;
const DOUBLE: u8 = 7;
const BINARY: u8 = 8;
const LIST: u8 = 9;
const STRUCT: u8 = 12;

// The ids and types of the fields that are read, in `FileMetaData` and in `KeyValue`.
const NUM_ROWS: Field = Field { id: 3, kind: I64 };
const KEY_VALUE_METADATA: Field = Field { id: 5, kind: LIST };
const KEY: Field = Field { id: 1, kind: BINARY };
const VALUE: Field = Field { id: 2, kind: BINARY };

/// What the footer of a Parquet file says about its rows and their model.
#[derive(Debug, PartialEq, Eq)]
pub struct Footer<'a> {
    /// The number of rows in the file.
    pub rows: u64,
    /// The number of bytes up to the end of the struct.
    pub bytes: usize,
    /// The value of the key `dlc.model`, which is not validated.
    pub model: Option<&'a [u8]>,
}

impl<'a> Footer<'a> {
    /// Parses a footer, without the length and the magic number that follow it in the file. Returns
    /// `None` if it is malformed.
    pub fn parse(bytes: &'a [u8]) -> Option<Footer<'a>> {
        let mut rows = None;
        let mut model = None;
        let mut reader = Reader(bytes);
        reader.read_struct(|reader, field| {
            match field {
                NUM_ROWS => rows = Some(reader.read_signed()?.try_into().ok()?),
                KEY_VALUE_METADATA => model = reader.find_model()?,
                _ => reader.skip(field.kind, 0)?,
            }
            Some(())
        })?;
        Some(Footer { rows: rows?, bytes: bytes.len() - reader.0.len(), model })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Field {
    id: i64,
    kind: u8,
}

/// The unread bytes of a footer. Each method returns `None` if they are malformed.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    /// Reads a list of `KeyValue`, and returns the value of [`MODEL_KEY`], if any.
    fn find_model(&mut self) -> Option<Option<&'a [u8]>> {
        let (length, _) = self.read_list_header()?;
        let mut model = None;
        for _ in 0..length {
            let mut key = None;
            let mut value = None;
            self.read_struct(|reader, field| {
                match field {
                    KEY => key = Some(reader.read_binary()?),
                    VALUE => value = Some(reader.read_binary()?),
                    _ => reader.skip(field.kind, 0)?,
                }
                Some(())
            })?;
            if key == Some(MODEL_KEY.as_bytes()) {
                model = value;
            }
        }
        Some(model)
    }

    /// Calls `read_value` for each field of a struct, except for booleans, which have no value
    /// after their header.
    fn read_struct(
        &mut self,
        mut read_value: impl FnMut(&mut Self, Field) -> Option<()>,
    ) -> Option<()> {
        let mut id: i64 = 0;
        loop {
            let header = *self.0.split_off_first()?;
            if header == 0 {
                return Some(());
            }
            id = match header >> 4 {
                0 => self.read_signed()?,
                delta => id.checked_add(delta.into())?,
            };
            let kind = header & 0xf;
            if kind != TRUE && kind != FALSE {
                read_value(self, Field { id, kind })?;
            }
        }
    }

    /// Skips a value. Each value has at least one byte, so a forged length ends early.
    fn skip(&mut self, kind: u8, depth: usize) -> Option<()> {
        if depth > DEPTH_MAX {
            return None;
        }
        match kind {
            TRUE | FALSE | BYTE => self.0.split_off_first().map(drop),
            I16 | I32 | I64 => self.read_unsigned().map(drop),
            DOUBLE => self.0.split_off(..8).map(drop),
            BINARY => self.read_binary().map(drop),
            LIST => {
                let (length, element) = self.read_list_header()?;
                (0..length).try_for_each(|_| self.skip(element, depth + 1))
            }
            STRUCT => self.read_struct(|reader, field| reader.skip(field.kind, depth + 1)),
            // Parquet uses no sets or maps.
            _ => None,
        }
    }

    /// Returns the length of a list, and the type of its elements.
    fn read_list_header(&mut self) -> Option<(u64, u8)> {
        let header = *self.0.split_off_first()?;
        let length = match header >> 4 {
            0xf => self.read_unsigned()?,
            length => length.into(),
        };
        Some((length, header & 0xf))
    }

    fn read_binary(&mut self) -> Option<&'a [u8]> {
        let length = usize::try_from(self.read_unsigned()?).ok()?;
        self.0.split_off(..length)
    }

    /// Reads an integer in the ZigZag encoding.
    fn read_signed(&mut self) -> Option<i64> {
        let encoded = self.read_unsigned()?;
        Some((encoded >> 1) as i64 ^ -((encoded & 1) as i64))
    }

    /// Reads an integer in the ULEB128 encoding.
    fn read_unsigned(&mut self) -> Option<u64> {
        let mut number = 0;
        for shift in (0..u64::BITS).step_by(7) {
            let byte = *self.0.split_off_first()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(number);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forged_footer_takes_neither_memory_nor_stack() {
        // The first field is a list that claims to have 2^63 - 1 structs.
        let long_list = [&[0x19, 0xfc][..], &[0xff; 8], &[0x7f], &[0; 1000]].concat();
        assert_eq!(Footer::parse(&long_list), None);
        // The first field of each struct is another struct.
        assert_eq!(Footer::parse(&vec![0x1c; 1 << 20]), None);
        assert_eq!(Footer::parse(&[0x36, 2, 0]), Some(Footer { rows: 1, bytes: 3, model: None }));
    }
}
