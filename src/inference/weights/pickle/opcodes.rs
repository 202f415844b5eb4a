//! Decodes the opcodes that state dicts need. Python's module `pickletools` documents them.

use crate::error::{Unsupported, WeightsError};

/// The most bytes of a string, such as the name of a tensor.
const TEXT_BYTES_MAX: usize = 1024;

/// An instruction with its argument. Opcodes that differ only in their encoding share a variant.
pub(super) enum Opcode<'a> {
    /// `PROTO` and `FRAME`, which do not change the stack.
    Framing,
    Stop,
    Mark,
    None,
    Bool,
    Int(i64),
    Text(&'a str),
    Global {
        module: &'a str,
        name: &'a str,
    },
    StackGlobal,
    /// Makes a tuple of this many values.
    Tuple(usize),
    /// Makes a tuple of the values since the last mark.
    MarkedTuple,
    EmptyDict,
    SetItem,
    SetItems,
    Put(usize),
    Memoize,
    Get(usize),
    PersistentId,
    Reduce,
    Build,
}

pub(super) struct Decoder<'a> {
    rest: &'a [u8],
    /// The bytes that remain in the current frame of protocol 4, or 0 between frames.
    frame_bytes: usize,
}

impl<'a> Decoder<'a> {
    pub(super) fn new(pickle: &'a [u8]) -> Decoder<'a> {
        Decoder { rest: pickle, frame_bytes: 0 }
    }

    pub(super) fn decode_next(&mut self) -> Result<Opcode<'a>, WeightsError> {
        let [code] = self.take_array()?;
        Ok(match code {
            0x80 => self.decode_protocol()?,
            0x95 => self.decode_frame()?,
            b'.' => Opcode::Stop,
            b'(' => Opcode::Mark,
            b'N' => Opcode::None,
            0x88 | 0x89 => Opcode::Bool,
            b'K' => Opcode::Int(self.take_unsigned(1)? as i64),
            b'M' => Opcode::Int(self.take_unsigned(2)? as i64),
            b'J' => Opcode::Int(i32::from_le_bytes(self.take_array()?).into()),
            0x8a => Opcode::Int(self.take_long()?),
            0x8c => Opcode::Text(self.take_text(1)?),
            b'X' => Opcode::Text(self.take_text(4)?),
            b'c' => Opcode::Global { module: self.take_line()?, name: self.take_line()? },
            0x93 => Opcode::StackGlobal,
            b')' => Opcode::Tuple(0),
            0x85 => Opcode::Tuple(1),
            0x86 => Opcode::Tuple(2),
            0x87 => Opcode::Tuple(3),
            b't' => Opcode::MarkedTuple,
            b'}' => Opcode::EmptyDict,
            b's' => Opcode::SetItem,
            b'u' => Opcode::SetItems,
            b'q' => Opcode::Put(self.take_unsigned(1)?),
            b'r' => Opcode::Put(self.take_unsigned(4)?),
            0x94 => Opcode::Memoize,
            b'h' => Opcode::Get(self.take_unsigned(1)?),
            b'j' => Opcode::Get(self.take_unsigned(4)?),
            b'Q' => Opcode::PersistentId,
            b'R' => Opcode::Reduce,
            b'b' => Opcode::Build,
            _ => return Err(Unsupported::Opcode(code).into()),
        })
    }

    fn decode_protocol(&mut self) -> Result<Opcode<'a>, WeightsError> {
        if !(2..=5).contains(&self.take_unsigned(1)?) {
            return Err(Unsupported::Pickle("an unknown protocol").into());
        }
        Ok(Opcode::Framing)
    }

    fn decode_frame(&mut self) -> Result<Opcode<'a>, WeightsError> {
        let bytes = self.take_unsigned(8)?;
        if self.frame_bytes > 0 || bytes > self.rest.len() {
            return Err(WeightsError::Damaged);
        }
        self.frame_bytes = bytes;
        Ok(Opcode::Framing)
    }

    fn take(&mut self, count: usize) -> Result<&'a [u8], WeightsError> {
        // PEP 3154 forbids reading across the end of a frame, and Python's unpicklers disagree
        // about the result.
        if self.frame_bytes > 0 {
            self.frame_bytes = self.frame_bytes.checked_sub(count).ok_or(WeightsError::Damaged)?;
        }
        self.rest.split_off(..count).ok_or(WeightsError::Damaged)
    }

    fn take_array<const N: usize>(&mut self) -> Result<[u8; N], WeightsError> {
        self.take(N)?.try_into().map_err(|_| WeightsError::Damaged)
    }

    /// Takes a little-endian integer of `width` bytes, which must be at most 8.
    fn take_unsigned(&mut self, width: usize) -> Result<usize, WeightsError> {
        let mut bytes = [0; 8];
        bytes[..width].copy_from_slice(self.take(width)?);
        usize::try_from(u64::from_le_bytes(bytes)).map_err(|_| WeightsError::Damaged)
    }

    /// Takes the argument of `LONG1`: a width, and an integer in two's complement.
    fn take_long(&mut self) -> Result<i64, WeightsError> {
        let width = self.take_unsigned(1)?;
        let digits = self.take(width)?;
        if width > 8 {
            return Err(Unsupported::Pickle("an integer of more than 64 bits").into());
        }
        let is_negative = digits.last().is_some_and(|&digit| digit >= 0x80);
        let mut bytes = if is_negative { [0xff; 8] } else { [0; 8] };
        bytes[..width].copy_from_slice(digits);
        Ok(i64::from_le_bytes(bytes))
    }

    /// Takes a string that follows its length, which has `width` bytes.
    fn take_text(&mut self, width: usize) -> Result<&'a str, WeightsError> {
        let length = self.take_unsigned(width)?;
        check_text(self.take(length)?)
    }

    fn take_line(&mut self) -> Result<&'a str, WeightsError> {
        let length = self.rest.iter().position(|&byte| byte == b'\n');
        let length = length.ok_or(WeightsError::Damaged)?;
        check_text(&self.take(length + 1)?[..length])
    }
}

fn check_text(bytes: &[u8]) -> Result<&str, WeightsError> {
    if bytes.len() > TEXT_BYTES_MAX {
        return Err(Unsupported::Pickle("a string that is too long for a name").into());
    }
    str::from_utf8(bytes).map_err(|_| Unsupported::Pickle("a string that is not UTF-8").into())
}
