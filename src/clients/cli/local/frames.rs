//! Frames, in which `dlc predict` and `dlc onnx-session` exchange data with the Python package: a
//! length of 8 bytes in little-endian order, and then that many bytes.

use std::io::{self, Read, Write};

/// Begins a frame, whose content the caller writes.
pub(crate) fn write_length(output: &mut impl Write, length: u64) -> io::Result<()> {
    output.write_all(&length.to_le_bytes())
}

pub(crate) fn write_frame(output: &mut impl Write, frame: &[u8]) -> io::Result<()> {
    write_length(output, frame.len() as u64)?;
    output.write_all(frame)
}

/// Begins to read a frame, and returns the length of its content.
pub(crate) fn read_length(input: &mut impl Read) -> io::Result<u64> {
    let mut length = [0; 8];
    input.read_exact(&mut length)?;
    Ok(u64::from_le_bytes(length))
}

pub(crate) fn read_frame(input: &mut impl Read) -> io::Result<Vec<u8>> {
    let length = read_length(input)?;
    let mut frame = Vec::new();
    frame.try_reserve_exact(length as usize)?;
    if input.take(length).read_to_end(&mut frame)? < length as usize {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(frame)
}
