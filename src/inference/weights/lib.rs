//! Reads the tensors of untrusted weight files, without running anything in them.
//!
//! [`list_safetensors`] and [`list_pickle`] read only the index of a file. The values stay on disk
//! until a [`StoredTensor`] is asked for them, because dlc may need only a part of a model, such
//! as the image tower, or the embeddings of a few tokens.

#![forbid(unsafe_code)]

mod archive;
mod error;
mod pickle;
mod safetensors;
mod state_dict;
mod tensor;
#[cfg(test)]
mod tests;
mod view;

use std::fs::File;
use std::io::Read as _;

pub use self::error::{Bomb, Unsupported, WeightsError};
pub use self::safetensors::list_safetensors;
pub use self::state_dict::list_pickle;
pub use self::tensor::{StoredTensor, Tensors};

/// Reads the first bytes of a weight file, and refuses a Git LFS pointer.
fn read_start(mut file: &File) -> Result<[u8; 8], WeightsError> {
    let mut start = [0; 8];
    if file.metadata()?.len() < start.len() as u64 {
        return Err(WeightsError::Damaged);
    }
    file.read_exact(&mut start)?;
    if start == *b"version " {
        return Err(WeightsError::LfsPointer);
    }
    Ok(start)
}
