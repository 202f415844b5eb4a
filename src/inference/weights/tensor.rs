//! Reads the values of a tensor from its file.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek as _, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

use half::{bf16, f16};

use crate::error::{Bomb, WeightsError};
use crate::view::View;

/// The most values of a tensor that has more values than it stores, as after `Tensor.expand`.
const REPEATED_VALUES_MAX: u64 = 1 << 22;
/// A view that spans more stored values than this per value of its own is read value by value.
/// Otherwise a small slice of a huge storage would cost as much as the whole storage.
const SPAN_PER_VALUE_MAX: u64 = 8;

/// The tensors of a checkpoint, by their names in its files.
pub type Tensors = BTreeMap<String, StoredTensor>;

/// A tensor whose data is still in its file.
#[derive(Clone, Debug)]
pub struct StoredTensor {
    dtype: String,
    view: View,
    path: Arc<Path>,
    /// The bytes of the file from the tensor's first value to its last value.
    bytes: Range<u64>,
}

#[derive(Clone, Copy)]
enum Float {
    F32,
    F16,
    Bf16,
}

impl StoredTensor {
    pub(crate) fn new(dtype: String, view: View, path: Arc<Path>, bytes: Range<u64>) -> Self {
        StoredTensor { dtype, view, path, bytes }
    }

    /// Returns the type of the values as safetensors names it, such as `F32`, `BF16` or `I64`.
    pub fn dtype(&self) -> &str {
        &self.dtype
    }

    /// Returns the size of each dimension. A scalar has no dimensions.
    pub fn shape(&self) -> &[u64] {
        self.view.shape()
    }

    /// Returns the path of the file that holds the tensor.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Tells whether the type is `F32`, `F16` or `BF16`, which can be read as float32.
    pub fn is_float(&self) -> bool {
        Float::from_dtype(&self.dtype).is_some()
    }

    /// Opens the stored bytes, from the tensor's first value to its last value.
    ///
    /// The bytes ignore strides. So they identify a tensor of a safetensors file, but a square
    /// matrix of a pickle has the same bytes as its transpose.
    pub fn open(&self) -> io::Result<impl Read + use<>> {
        let mut file = File::open(&self.path)?;
        file.seek(SeekFrom::Start(self.bytes.start))?;
        Ok(file.take(self.bytes.end - self.bytes.start))
    }

    /// Reads all values as little-endian float32, in row-major order.
    ///
    /// # Errors
    /// The tensor is not [a float](Self::is_float), its size does not fit its shape, its strides
    /// repeat stored values up to more than 4,194,304 values, or the file cannot be read.
    pub fn read_floats(&self) -> Result<Vec<u8>, WeightsError> {
        let float = self.check_floats()?;
        self.read_view(float, 0, &self.view)
    }

    /// Reads one row of a matrix, such as the embedding of a token, without the other rows.
    ///
    /// # Errors
    /// The tensor is not a matrix with the row `index`, or as for [`Self::read_floats`].
    pub fn read_row(&self, index: u64) -> Result<Vec<f32>, WeightsError> {
        let float = self.check_floats()?;
        let Some((start, row)) = self.view.row(index) else {
            return Err(WeightsError::NoSuchRow { index, shape: self.shape().to_vec() });
        };
        let bytes = self.read_view(float, start, &row)?;
        Ok(bytes.as_chunks().0.iter().map(|value| f32::from_le_bytes(*value)).collect())
    }

    /// Returns the type of the values, after checking that the view spans exactly the tensor's
    /// bytes. From then on, no offset within the view can overflow.
    fn check_floats(&self) -> Result<Float, WeightsError> {
        let Some(float) = Float::from_dtype(&self.dtype) else {
            return Err(WeightsError::NotFloat(self.dtype.clone()));
        };
        let needed = self.view.span().and_then(|span| span.checked_mul(float.bytes()));
        if needed != Some(self.bytes.end - self.bytes.start) {
            return Err(WeightsError::WrongSize);
        }
        Ok(float)
    }

    /// Reads a part of the tensor as float32. The part begins at the position `start`.
    fn read_view(&self, float: Float, start: u64, view: &View) -> Result<Vec<u8>, WeightsError> {
        let count = view.count().ok_or(WeightsError::WrongSize)?;
        let span = view.span().ok_or(WeightsError::WrongSize)?;
        if count > span.max(REPEATED_VALUES_MAX) {
            return Err(Bomb::Repetition(count).into());
        }
        let file = File::open(&self.path)?;
        let width = float.bytes();
        let offset = self.bytes.start + start * width;
        let mut values = vec![0; (count * width) as usize];
        let slots = values.chunks_exact_mut(width as usize);
        if view.is_contiguous() {
            file.read_exact_at(&mut values, offset)?;
        } else if span / SPAN_PER_VALUE_MAX > count {
            for (slot, position) in slots.zip(view.positions()) {
                file.read_exact_at(slot, offset + position * width)?;
            }
        } else {
            let mut stored = vec![0; (span * width) as usize];
            file.read_exact_at(&mut stored, offset)?;
            for (slot, position) in slots.zip(view.positions()) {
                slot.copy_from_slice(&stored[(position * width) as usize..][..slot.len()]);
            }
        }
        Ok(float.widen(values))
    }
}

impl Float {
    fn from_dtype(dtype: &str) -> Option<Float> {
        match dtype {
            "F32" => Some(Float::F32),
            "F16" => Some(Float::F16),
            "BF16" => Some(Float::Bf16),
            _ => None,
        }
    }

    fn bytes(self) -> u64 {
        match self {
            Float::F32 => 4,
            Float::F16 | Float::Bf16 => 2,
        }
    }

    /// Converts little-endian values of this type to little-endian float32.
    fn widen(self, values: Vec<u8>) -> Vec<u8> {
        match self {
            Float::F32 => values,
            Float::F16 => widen_each(&values, |value| f16::from_le_bytes(value).to_f32()),
            Float::Bf16 => widen_each(&values, |value| bf16::from_le_bytes(value).to_f32()),
        }
    }
}

fn widen_each(values: &[u8], widen: impl Fn([u8; 2]) -> f32) -> Vec<u8> {
    let floats: Vec<[u8; 4]> =
        values.as_chunks().0.iter().map(|value| widen(*value).to_le_bytes()).collect();
    floats.into_flattened()
}
