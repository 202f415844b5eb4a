//! Decodes and resizes the JPEG files of a batch on an NVIDIA GPU, straight into the model's input.

use std::collections::{HashMap, HashSet};

use cudarc::driver::result::{self as driver, stream};
use cudarc::driver::sys::{CUdeviceptr, CUstream};
use dlc_image::{AxisPass, BaselineJpeg, InputSpec, ResizeBuffers, ResizePlan};
use dlc_model::backend::BackendError;
use dlc_sandbox::SandboxError;
use rayon::prelude::*;

use super::cuda;
use super::kernels::{Kernel, argument};
use super::nvjpeg::{Destination, Nvjpeg};

/// Files are decoded in groups whose pixels take at most this much of the GPU's memory.
const GROUP_BYTES_MAX: usize = 512 << 20;
const ALIGNMENT: usize = 256;
/// The kernel's blocks for one image.
const BLOCKS_PER_IMAGE: u32 = 64;

/// A file, and where the planes of its resized image go.
pub(super) struct EncodedImage<'a> {
    pub(super) file: &'a [u8],
    pub(super) planes: CUdeviceptr,
}

struct ParsedImage<'a> {
    image: &'a EncodedImage<'a>,
    jpeg: BaselineJpeg,
}

impl ParsedImage<'_> {
    fn decoded_bytes(&self) -> usize {
        let (width, height) = self.jpeg.size;
        3 * width as usize * height as usize
    }
}

pub(super) struct JpegDecoder {
    nvjpeg: Nvjpeg,
    resize: Kernel,
    memory: Workspace,
}

impl JpegDecoder {
    /// Opens the decoder of the GPU with this `index`.
    pub(super) fn open(index: u8) -> Result<JpegDecoder, BackendError> {
        cuda::make_current(index)?;
        let nvjpeg = Nvjpeg::open()?;
        let resize = Kernel::compile(index, "resize", include_str!("kernels/resize.cu"))?;
        Ok(JpegDecoder { nvjpeg, resize, memory: Workspace::default() })
    }

    /// Fills the planes of `images` for the model's `input`, and waits for `stream`.
    ///
    /// # Safety
    ///
    /// The GPU's context must be current, and each image's planes must have the size of `input`.
    pub(super) unsafe fn decode(
        &mut self,
        images: &[EncodedImage],
        input: &InputSpec,
        stream: CUstream,
    ) -> Result<(), BackendError> {
        let parse = |image| Some(ParsedImage { image, jpeg: BaselineJpeg::parse(image.file)? });
        let parsed: Option<Vec<ParsedImage>> = images.par_iter().map(parse).collect();
        let parsed = parsed.ok_or(SandboxError::MalformedMessage)?;
        let mut rest = &parsed[..];
        while !rest.is_empty() {
            let mut bytes = 0;
            let fitting = rest.iter().take_while(|image| {
                bytes += image.decoded_bytes();
                bytes <= GROUP_BYTES_MAX
            });
            let group = rest.split_off(..fitting.count().max(1)).expect("the group is a prefix");
            // SAFETY: the caller vouches for the planes. The stream ends its work even after an
            // error, before the files or the workspace can change.
            unsafe {
                let started = self.start(group, input, stream);
                stream::synchronize(stream).map_err(cuda::error)?;
                started?;
            }
        }
        Ok(())
    }

    /// Queues the work for one `group`.
    unsafe fn start(
        &mut self,
        group: &[ParsedImage],
        input: &InputSpec,
        stream: CUstream,
    ) -> Result<(), BackendError> {
        let kinds: HashSet<BaselineJpeg> = group.iter().map(|image| image.jpeg).collect();
        let plan = |jpeg| Some((jpeg, ResizePlan::new(jpeg, input)?));
        let plans: Option<HashMap<_, _>> = kinds.into_par_iter().map(plan).collect();
        let plans = plans.ok_or(SandboxError::MalformedMessage)?;

        let mut taps = Vec::new();
        let mut tap_offsets = HashMap::new();
        for (jpeg, plan) in &plans {
            tap_offsets.insert(jpeg, size_of_val(&taps[..]) as u64);
            taps.extend_from_slice(&plan.taps);
        }
        let mut sizes = vec![size_of_val(&taps[..]), size_of::<[AxisPass; 2]>() * group.len()];
        for image in group {
            sizes.extend([image.decoded_bytes(), plans[&image.jpeg].scratch_bytes()]);
        }
        let addresses = self.memory.divide(&sizes)?;
        let (&[taps_start, passes_start], buffers) =
            addresses.split_first_chunk().expect("two sizes");

        let mut destinations = Vec::new();
        let mut passes = [Vec::new(), Vec::new()];
        for (ParsedImage { image, jpeg }, &[decoded, scratch]) in
            group.iter().zip(buffers.as_chunks().0)
        {
            destinations.push(Destination::new(decoded, jpeg.size.0));
            let taps = taps_start + tap_offsets[jpeg];
            let own =
                plans[jpeg].passes(ResizeBuffers { decoded, taps, scratch, planes: image.planes });
            passes.iter_mut().zip(own).for_each(|(all, pass)| all.push(pass));
        }
        let files = Vec::from_iter(group.iter().map(|parsed| parsed.image.file));
        let second_passes = passes_start + size_of_val(&passes[0][..]) as u64;
        // SAFETY: each buffer has the size that was asked for above, and the previous group has
        // ended. A copy from pageable memory has read its source when the call returns.
        unsafe {
            driver::memcpy_htod_async(taps_start, &taps, stream).map_err(cuda::error)?;
            driver::memcpy_htod_async(passes_start, &passes.concat(), stream)
                .map_err(cuda::error)?;
            self.nvjpeg.start(&files, &mut destinations, stream)?;
            for start in [passes_start, second_passes] {
                let blocks = [BLOCKS_PER_IMAGE, group.len() as u32];
                self.resize.launch(blocks, stream, &mut [argument(&start)])?;
            }
        }
        Ok(())
    }
}

/// Memory of the current GPU. It grows by doubling, because to free it waits for the model.
#[derive(Default)]
struct Workspace {
    start: CUdeviceptr,
    capacity: usize,
}

impl Workspace {
    /// Returns the addresses of buffers with these `sizes`. Earlier buffers must be unused.
    fn divide(&mut self, sizes: &[usize]) -> Result<Vec<CUdeviceptr>, BackendError> {
        let mut offsets = Vec::new();
        let mut bytes = 0;
        for size in sizes {
            offsets.push(bytes as u64);
            bytes += size.next_multiple_of(ALIGNMENT);
        }
        if bytes > self.capacity {
            let old = std::mem::take(self);
            let capacity = bytes.next_power_of_two();
            // SAFETY: nothing uses the old memory, which is forgotten.
            unsafe {
                if old.capacity > 0 {
                    driver::free_sync(old.start).map_err(cuda::error)?;
                }
                let start = driver::malloc_sync(capacity).map_err(cuda::error)?;
                *self = Workspace { start, capacity };
            }
        }
        Ok(offsets.into_iter().map(|offset| self.start + offset).collect())
    }
}
