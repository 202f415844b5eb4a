//! The sandboxed decoders of images, and their resource limits.

use std::io;
use std::time::Duration;

use dlc_image::{heif, isolated};
use dlc_sandbox::{Hardware, SandboxError, Server, TimeLimit, limit_memory};
use serde::Serialize;

/// The CPU time limit of one request to an image decoder, summed over its threads.
const FIXED_TIME: Duration = Duration::from_secs(60);
/// The memory limit of the HEIF decoder, enough for 64 megapixels.
const HEIF_BYTES: u64 = 2 << 30;
/// The memory limit of the sandboxed image decoder, enough for a 400-megapixel file and for two
/// decoded copies at 16 bits.
const DECODER_BYTES: u64 = 8 << 30;
/// The extra memory per core for the threads that native libraries spawn, each of which has an 8
/// MiB stack.
const STACK_BYTES_PER_CORE: u64 = 64 << 20;

pub(super) fn serve_heif() -> io::Result<()> {
    // Load the HEIF library before entering the sandbox. If it is missing, every request reports
    // that.
    let _ = heif::check_installed();
    serve_with_fixed_limits(HEIF_BYTES, heif::serve_request)
}

pub(super) fn serve_decoder() -> io::Result<()> {
    dlc_image::preload_libjpeg();
    serve_with_fixed_limits(DECODER_BYTES, isolated::serve_request)
}

fn serve_with_fixed_limits<E: Serialize + From<SandboxError>>(
    bytes: u64,
    mut work: impl FnMut(&[u8]) -> Result<Vec<u8>, E>,
) -> io::Result<()> {
    let cores = std::thread::available_parallelism()?.get() as u64;
    limit_memory(Some(bytes + cores * STACK_BYTES_PER_CORE));
    Server::enter(Hardware::Cpu)?.serve(|request| {
        let _limit = TimeLimit::of_process(FIXED_TIME)?;
        work(&request.message)
    })
}
