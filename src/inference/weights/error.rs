//! The reasons why a weight file or a tensor cannot be read.

use std::io;

use thiserror::Error;

/// Why a weight file or a tensor cannot be read. The message completes "FILE is invalid (…)".
#[derive(Debug, Error)]
pub enum WeightsError {
    /// The file may be valid, but only PyTorch can tell what it holds. The other errors show
    /// that the confined exporter would be of no use either.
    #[error(transparent)]
    Unsupported(#[from] Unsupported),
    /// The file cannot be opened or read.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The JSON header of a safetensors file is malformed or too large.
    #[error(transparent)]
    Header(#[from] serde_json::Error),
    /// The file is a Git LFS pointer.
    #[error("it is only a pointer, whose file `git lfs pull` downloads")]
    LfsPointer,
    /// The file is incomplete, or contradicts itself.
    #[error("it is truncated or damaged")]
    Damaged,
    /// The file would cost far more memory or time than weights do.
    #[error(transparent)]
    Bomb(#[from] Bomb),
    /// The bytes of a tensor are more or fewer than its shape and type need.
    #[error("its size does not fit its shape")]
    WrongSize,
    /// A tensor of this type cannot be widened to float32.
    #[error("its values have the type {0}, and not F32, F16 or BF16")]
    NotFloat(String),
    /// The tensor is not a matrix, or has too few rows.
    #[error("a tensor of the shape {shape:?} has no row {index}")]
    NoSuchRow {
        /// The requested row, from 0.
        index: u64,
        /// The shape of the tensor.
        shape: Vec<u64>,
    },
}

/// The limit that a hostile file exceeds.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum Bomb {
    /// The archive's directory has too many members, or too many bytes of names.
    #[error("its list of members is far longer than weights need")]
    Members,
    /// The pickle has too many bytes or opcodes.
    #[error("its pickle is far larger than a list of weights needs")]
    Pickle,
    /// A tensor has this many values, although its strides repeat a few stored values.
    #[error("a tensor repeats its stored values, and would expand to {0} values")]
    Repetition(u64),
}

/// What a file has that plain weights do not have.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum Unsupported {
    /// The file has the format of PyTorch before 1.6, or an unknown format.
    #[error("it is not a zip archive, which `torch.save` writes since PyTorch 1.6")]
    NotZip,
    /// The archive has this feature.
    #[error("its zip archive has {0}")]
    Archive(&'static str),
    /// The pickle has an opcode that a state dict does not need.
    #[error("its pickle has the opcode {0:#04x}, which weights do not need")]
    Opcode(u8),
    /// The pickle imports this Python name, such as `os.system`.
    #[error("its pickle imports {0:?}, which weights do not need")]
    Import(String),
    /// The pickle has this feature.
    #[error("its pickle has {0}")]
    Pickle(&'static str),
}
