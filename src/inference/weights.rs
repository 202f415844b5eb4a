//! Loads and validates named tensors from a safetensors file.
//!
//! A model takes each tensor that it needs, which must exist, have the expected shape and be
//! finite. Leftover tensors are an error too, as in PyTorch's strict `load_state_dict`, so that
//! weights for another architecture are detected.

use std::collections::BTreeMap;

use anyhow::{Result, anyhow, bail, ensure};
use safetensors::tensor::{Dtype, SafeTensors, TensorView};
use tch::{Device, Kind, Tensor};

use crate::error::torch_error;

/// torchvision saves these batch norm counters, which inference does not need.
const IGNORED_SUFFIX: &str = ".num_batches_tracked";
const ARCHITECTURE_MISMATCH: &str = "the weights belong to another architecture; correct \
                                     `weights` or `architecture` in the manifest";

/// The tensors of a weights file that have not been taken yet.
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
    pub(super) fn read(bytes: &'a [u8], target: (Kind, Device)) -> Result<Weights<'a>> {
        ensure!(
            !bytes.starts_with(b"PK\x03\x04"),
            "the weights are a Python pickle (.pt), not a safetensors file: save them with \
             safetensors.torch.save_file(model.state_dict(), FILE)"
        );
        let file = SafeTensors::deserialize(bytes).map_err(|error| {
            anyhow!(
                "the weights are not an intact safetensors file ({error}): fetch or train them \
                 again"
            )
        })?;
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
    pub(super) fn take(&mut self, name: &str, shape: &[i64]) -> Result<Tensor> {
        let Some(view) = self.tensors.remove(name) else {
            bail!("the weights have no tensor {name}: {ARCHITECTURE_MISMATCH}");
        };
        let actual: Vec<i64> = view.shape().iter().map(|size| *size as i64).collect();
        let is_match = |(actual, expected): (&i64, &i64)| *expected == -1 || actual == expected;
        ensure!(
            actual.len() == shape.len() && actual.iter().zip(shape).all(is_match),
            "tensor {name} has shape {actual:?} instead of {shape:?}: {ARCHITECTURE_MISMATCH}"
        );
        let kind = match view.dtype() {
            Dtype::F16 => Kind::Half,
            Dtype::BF16 => Kind::BFloat16,
            Dtype::F32 => Kind::Float,
            Dtype::F64 => Kind::Double,
            other => bail!("tensor {name} has type {other:?}: save the weights as floats"),
        };
        let tensor = Tensor::f_from_data_size(view.data(), &actual, kind);
        let tensor = tensor.and_then(|tensor| tensor.f_to_kind(Kind::Float));
        let tensor = tensor.map_err(torch_error)?;
        ensure!(
            tensor.isfinite().all().int64_value(&[]) == 1,
            "tensor {name} contains NaN or infinity: train the model again"
        );
        Ok(tensor)
    }

    /// Converts a tensor to the target data type and device.
    pub(super) fn to_device(&self, tensor: &Tensor) -> Result<Tensor> {
        let moved = tensor.f_to_dtype_layout(self.target, false, false);
        moved.map_err(torch_error)
    }

    /// Checks that every tensor was taken.
    pub(super) fn finish(self) -> Result<()> {
        if let Some(name) = self.tensors.into_keys().next() {
            bail!("the weights have an unknown tensor {name}: {ARCHITECTURE_MISMATCH}");
        }
        Ok(())
    }
}
