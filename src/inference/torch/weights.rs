//! Loads and validates named tensors from a safetensors file.
//!
//! A model takes each tensor that it needs, which must exist, have the expected shape and be
//! finite. Leftover tensors are an error too, as in PyTorch's strict `load_state_dict`, so that
//! weights for another architecture are detected.

use std::collections::BTreeMap;

use dlc_model::backend::{BackendError, WeightsError};
use safetensors::tensor::{Dtype, SafeTensors, TensorView};
use tch::{Device, Kind, Tensor};

use crate::torch_error;

/// The name suffix of the batch norm counters that torchvision saves, and that inference does not
/// need.
const IGNORED_SUFFIX: &str = ".num_batches_tracked";

/// The tensors of a weights file that no layer of the model has loaded yet.
pub(super) struct Weights<'a> {
    tensors: BTreeMap<String, TensorView<'a>>,
    /// The data type and the device used for inference.
    target: (Kind, Device),
}

impl<'a> Weights<'a> {
    /// Parses a safetensors file.
    ///
    /// # Errors
    ///
    /// Fails if the file is corrupt or is a Python pickle.
    pub(super) fn read(
        bytes: &'a [u8],
        target: (Kind, Device),
    ) -> Result<Weights<'a>, WeightsError> {
        // This is the signature of a ZIP archive, in which `torch.save` stores its pickle.
        if bytes.starts_with(b"PK\x03\x04") {
            return Err(WeightsError::Pickle);
        }
        let file = SafeTensors::deserialize(bytes)
            .map_err(|error| WeightsError::Corrupt(error.to_string()))?;
        let mut tensors = BTreeMap::from_iter(file.tensors());
        tensors.retain(|name, _| !name.ends_with(IGNORED_SUFFIX));
        Ok(Weights { tensors, target })
    }

    /// Removes the tensor `name`, and returns it as 32-bit floats on the CPU. In `shape`, -1
    /// matches any size.
    ///
    /// # Errors
    ///
    /// Fails if the tensor is missing, has another shape, or contains integers, NaN or infinity.
    pub(super) fn take(&mut self, name: &str, shape: &[i64]) -> Result<Tensor, BackendError> {
        let Some(view) = self.tensors.remove(name) else {
            return Err(WeightsError::MissingTensor(name.into()).into());
        };
        let actual: Vec<i64> = view.shape().iter().map(|size| *size as i64).collect();
        let is_match = |(actual, expected): (&i64, &i64)| *expected == -1 || actual == expected;
        if actual.len() != shape.len() || !actual.iter().zip(shape).all(is_match) {
            return Err(
                WeightsError::Shape { name: name.into(), expected: shape.into(), actual }.into()
            );
        }
        let kind = match view.dtype() {
            Dtype::F16 => Kind::Half,
            Dtype::BF16 => Kind::BFloat16,
            Dtype::F32 => Kind::Float,
            Dtype::F64 => Kind::Double,
            other => {
                let data_type = format!("{other:?}");
                return Err(WeightsError::DataType { name: name.into(), data_type }.into());
            }
        };
        let tensor = Tensor::f_from_data_size(view.data(), &actual, kind);
        let tensor = tensor.and_then(|tensor| tensor.f_to_kind(Kind::Float));
        let tensor = tensor.map_err(torch_error)?;
        if tensor.isfinite().all().int64_value(&[]) != 1 {
            return Err(WeightsError::NotFinite(name.into()).into());
        }
        Ok(tensor)
    }

    /// Converts a tensor to the target data type and device.
    pub(super) fn to_device(&self, tensor: &Tensor) -> Result<Tensor, BackendError> {
        // The two flags are PyTorch's `non_blocking` and `copy`.
        let moved = tensor.f_to_dtype_layout(self.target, false, false);
        moved.map_err(torch_error)
    }

    /// Fails if the file has a tensor that no layer of the model has loaded.
    pub(super) fn finish(self) -> Result<(), WeightsError> {
        if let Some(name) = self.tensors.into_keys().next() {
            return Err(WeightsError::UnknownTensor(name));
        }
        Ok(())
    }
}
