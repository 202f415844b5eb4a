//! `dlc predict`: computes rows for its parent, a Python process with a `dlc.Predictor`, over the
//! socket that is its standard input.
//!
//! The parent sends a [`Package`] with the model, and then requests. A request is a frame with one
//! letter per image, followed by one frame per image, whose content depends on its letter. The
//! response is one frame with an Arrow stream.
//!
//! | letter | its frame |
//! |---|---|
//! | `b` | an encoded image |
//! | `p` | the absolute path of an image |
//! | `e` | the error message for an image that the parent could not supply |

use std::collections::BTreeSet;
use std::io::{self, BufRead as _, BufReader};
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use dlc_image::convert::UNCONVERTED_BYTES_MAX;
use dlc_model::backend::Device;
use dlc_os::{compute_threads, parent, terminal};
use dlc_predictor::{ImageFile, Predictor, decoder};
use dlc_storage::{Root, SourceError, Store as _};
use dlc_types::input_result::InputFailure;
use dlc_types::source::listing::RelativePath;
use dlc_types::text::positive;

use super::package::Package;
use super::{PredictorError, loader};
use crate::CommandError;
use crate::local::frames::{read_frame, write_frame};

/// How long the process waits for a request before it exits. Data processing engines keep their
/// workers after a job, which would otherwise hold the model's memory and GPU forever.
const IDLE_TIME_MAX: Duration = Duration::from_secs(600);
const BUFFER_BYTES: usize = 256 << 10;

/// The arguments of `dlc predict`.
#[derive(Clone, Debug, clap::Args)]
pub struct ServeArguments {
    /// The number of compute threads, as in `node --threads`
    #[arg(long, env = "DLC_THREADS", value_parser = positive::<usize>)]
    threads: Option<usize>,
    /// The device that runs the model, as in `node --device`
    #[arg(long, env = "DLC_DEVICE", default_value = "auto")]
    device: Device,
    /// Decode the first request in sandboxes, because it crashed the previous process
    #[arg(long)]
    isolated: bool,
}

impl ServeArguments {
    /// Serves requests until the parent Python process ends, closes the socket, or leaves it idle.
    ///
    /// # Errors
    /// The device or the model cannot be used, or the socket fails within a request.
    pub fn serve(&self) -> Result<(), CommandError> {
        terminal::init_logging("warn");
        if let Some(count) = self.threads {
            compute_threads::set_count(count);
        }
        decoder::set_isolated(self.isolated);
        Ok(serve(self.device)?)
    }
}

fn serve(device: Device) -> Result<(), PredictorError> {
    parent::end_with_it()?;
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut input = BufReader::with_capacity(BUFFER_BYTES, &socket);
    let package = Package::read(&mut input)?;
    let schema = package.schema();
    let Package { manifest, spec, precision, weights, .. } = package;
    let failed = |cause| PredictorError::Model(manifest.name.clone(), cause);
    let mut loader = loader(device)?;
    let mut predictor =
        Predictor::load(&mut loader, manifest.clone(), &weights, precision).map_err(failed)?;
    let mut printed = BTreeSet::new();
    socket.set_read_timeout(Some(IDLE_TIME_MAX))?;
    while has_request(&mut input) {
        let rows = predictor.predict(&read_request(&mut input)?, &spec)?;
        // `--isolated` applies only to the first request.
        decoder::set_isolated(false);
        let warnings = rows.iter().filter_map(|row| Some(format!("warning: {}", row.warning?)));
        for line in warnings.chain(predictor.choice().reasons) {
            if printed.insert(line.clone()) {
                terminal::notice(&line);
            }
        }
        let outcomes = Vec::from_iter(rows.into_iter().map(|row| row.outcome));
        let stream = dlc_rows::arrow_stream(&schema, &outcomes).map_err(io::Error::other)?;
        write_frame(&mut &socket, &stream)?;
    }
    Ok(())
}

/// Waits for the next request. Returns `false` if the socket is closed, fails or times out.
fn has_request(input: &mut BufReader<&UnixStream>) -> bool {
    loop {
        match input.fill_buf() {
            // A read with a timeout fails with EINTR when the process is stopped and continued.
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result.is_ok_and(|bytes| !bytes.is_empty()),
        }
    }
}

fn read_request(input: &mut impl io::Read) -> io::Result<Vec<Image>> {
    let letters = read_frame(input)?;
    let read = |letter| {
        let frame = read_frame(input)?;
        match letter {
            b'b' => Ok(Image::Encoded(frame.into())),
            b'p' => {
                Ok(Image::Path(RelativePath(frame.strip_prefix(b"/").unwrap_or(&frame).into())))
            }
            b'e' => Ok(Image::Missing(String::from_utf8_lossy(&frame).into())),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    };
    letters.into_iter().map(read).collect()
}

#[derive(Clone)]
enum Image {
    Encoded(Arc<Vec<u8>>),
    /// The path of an image file, relative to `/`.
    Path(RelativePath),
    /// An image that the parent could not supply, with the text of its error row.
    Missing(String),
}

impl ImageFile for Image {
    fn read(self) -> Result<Vec<u8>, InputFailure> {
        match self {
            Image::Encoded(content) => Ok(content.to_vec()),
            Image::Path(path) => Root::local("/".as_ref())
                .map_err(SourceError::from)
                .and_then(|root| root.read_whole(&path, UNCONVERTED_BYTES_MAX))
                .map_err(|error| InputFailure::Error(error.to_string())),
            Image::Missing(reason) => Err(InputFailure::Error(reason)),
        }
    }
}
