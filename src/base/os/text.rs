//! Turns the bytes of a user's file into text.

use std::io::{self, Read};

use encoding_rs_io::DecodeReaderBytesBuilder;

/// Returns the content of `file` without its byte order mark, and converts UTF-16 to UTF-8.
pub fn reader(file: impl Read) -> impl Read {
    DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(file)
}

/// Reads all text of `file`.
///
/// # Errors
/// The file cannot be read, or is neither in UTF-8 nor in UTF-16.
pub fn read(file: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    reader(file).read_to_end(&mut bytes)?;
    let invalid = |_| io::Error::other("it is not valid UTF-8: save it as UTF-8");
    String::from_utf8(bytes).map_err(invalid)
}
