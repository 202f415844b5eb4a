//! The LZW decoder of weezl 0.1 can report no progress although it has written output (its pull
//! request 68), so `tiff` calls complete files truncated. Version 0.2 has the fix, and the same
//! API.
//!
//! Delete this package once `tiff` asks for weezl 0.2.

pub use fixed::*;
