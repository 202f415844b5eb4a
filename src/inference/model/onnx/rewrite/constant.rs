//! A tensor whose values are known before the graph runs (`TensorProto`).

use std::borrow::Cow;

use half::f16;
use half::slice::HalfFloatSliceExt as _;
use rayon::prelude::*;

use crate::onnx::protobuf::{encode_integer, field, get_bytes, get_integer, get_integers};
use crate::onnx::schema::{data_type, tensor_proto};

/// The number of values that one thread converts at a time.
const CHUNK_VALUES: usize = 16 << 10;

#[derive(Clone)]
pub(super) struct Constant<'a> {
    pub(super) element_type: u64,
    pub(super) shape: Vec<usize>,
    /// The values in row-major order and in little-endian bytes. They need not be aligned.
    pub(super) data: Cow<'a, [u8]>,
}

impl<'a> Constant<'a> {
    /// Returns `None` if the tensor has a rare type or encoding, or the wrong length.
    pub(super) fn parse(tensor: &'a [u8]) -> Option<Constant<'a>> {
        let element_type = get_integer(tensor, tensor_proto::DATA_TYPE)?;
        let element_bytes: usize = match element_type {
            data_type::BOOL | data_type::INT8 | data_type::UINT8 => 1,
            data_type::FLOAT16 => 2,
            data_type::FLOAT | data_type::INT32 => 4,
            data_type::INT64 => 8,
            _ => return None,
        };
        let sizes = get_integers(tensor, tensor_proto::DIMS).ok()?;
        let shape = Vec::from_iter(sizes.into_iter().map(|size| size as usize));
        let mut data = get_bytes(tensor, tensor_proto::RAW_DATA).ok()?;
        if data.is_empty() && element_type == data_type::FLOAT {
            // A packed list of floats has the same bytes as raw data.
            data = get_bytes(tensor, tensor_proto::FLOAT_DATA).ok()?;
        }
        let bytes = shape.iter().try_fold(element_bytes, |bytes, size| bytes.checked_mul(*size))?;
        if data.is_empty() || data.len() != bytes {
            return None;
        }
        Some(Constant { element_type, shape, data: data.into() })
    }

    pub(super) fn vector(values: &[f32]) -> Constant<'a> {
        let data = values.iter().flat_map(|value| value.to_le_bytes()).collect();
        Constant { element_type: data_type::FLOAT, shape: vec![values.len()], data }
    }

    pub(super) fn integers(values: &[i64]) -> Constant<'a> {
        let data = values.iter().flat_map(|value| value.to_le_bytes()).collect();
        Constant { element_type: data_type::INT64, shape: vec![values.len()], data }
    }

    pub(super) fn is_float32(&self) -> bool {
        self.element_type == data_type::FLOAT
    }

    /// Returns the value that all elements have, if they are equal.
    pub(super) fn uniform_value(&self) -> Option<f64> {
        let element_bytes = self.data.len() / self.shape.iter().product::<usize>();
        let first = &self.data[..element_bytes];
        if self.data.chunks(element_bytes).any(|element| element != first) {
            return None;
        }
        match self.element_type {
            data_type::BOOL => Some(first[0].into()),
            data_type::FLOAT => Some(f32::from_le_bytes(first.try_into().ok()?).into()),
            data_type::INT64 => Some(i64::from_le_bytes(first.try_into().ok()?) as f64),
            _ => None,
        }
    }

    /// Iterates over the values of a float32 tensor.
    pub(super) fn floats(&self) -> impl Iterator<Item = f32> {
        floats_in(&self.data)
    }

    /// Iterates over the slices of the first axis of a float32 tensor.
    pub(super) fn rows(&self) -> impl Iterator<Item = impl Iterator<Item = f32>> {
        self.data.chunks(self.data.len() / self.shape[0]).map(floats_in)
    }

    /// Returns a copy of a float32 tensor in which `change` has changed each slice of the first
    /// axis, given its index.
    pub(super) fn map_rows(&self, change: impl Fn(usize, &mut [f32]) + Sync) -> Constant<'a> {
        let row_bytes = self.data.len() / self.shape[0];
        let mut data = vec![0; self.data.len()];
        let rows = data.par_chunks_mut(row_bytes).zip(self.data.par_chunks(row_bytes));
        rows.enumerate().for_each_init(Vec::new, |values, (index, (target, source))| {
            values.clear();
            values.extend(floats_in(source));
            change(index, values);
            for (bytes, value) in target.as_chunks_mut().0.iter_mut().zip(values.iter()) {
                *bytes = value.to_le_bytes();
            }
        });
        Constant { element_type: data_type::FLOAT, shape: self.shape.clone(), data: data.into() }
    }

    /// Converts a float32 tensor. Returns `None` if a value is too large for float16, or if the
    /// tensor is a single number that is too small, such as an epsilon.
    pub(super) fn to_float16(&self) -> Option<Constant<'a>> {
        let is_tiny = |value: f32| value != 0.0 && value.abs() < f16::MIN_POSITIVE.to_f32();
        if self.data.len() == size_of::<f32>() && self.floats().any(is_tiny) {
            return None;
        }
        let mut data = vec![0; self.data.len() / 2];
        let sources = self.data.par_chunks(CHUNK_VALUES * size_of::<f32>());
        let targets = data.par_chunks_mut(CHUNK_VALUES * size_of::<f16>());
        let fits = targets.zip(sources).all(|(target, source)| {
            let values = Vec::from_iter(floats_in(source));
            let mut halves = vec![f16::ZERO; values.len()];
            halves.convert_from_f32_slice(&values);
            let mut is_finite = true;
            for (bytes, half) in target.as_chunks_mut().0.iter_mut().zip(halves) {
                *bytes = half.to_le_bytes();
                is_finite &= half.is_finite();
            }
            is_finite
        });
        let shape = self.shape.clone();
        fits.then(|| Constant { element_type: data_type::FLOAT16, shape, data: data.into() })
    }

    /// Encodes all fields of the `TensorProto` except the fields that hold its data.
    pub(super) fn encode_header(&self, name: &str) -> Vec<u8> {
        let mut tensor = field(tensor_proto::NAME, name.as_bytes());
        for size in &self.shape {
            tensor.extend(encode_integer(tensor_proto::DIMS, *size as u64));
        }
        tensor.extend(encode_integer(tensor_proto::DATA_TYPE, self.element_type));
        tensor
    }
}

fn floats_in(bytes: &[u8]) -> impl Iterator<Item = f32> {
    bytes.as_chunks().0.iter().map(|bytes| f32::from_le_bytes(*bytes))
}
