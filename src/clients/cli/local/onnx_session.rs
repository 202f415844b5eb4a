//! `dlc onnx-session`: the hidden command behind Python's `dlc.Model.from_onnx`.
//!
//! Python neither reads nor runs a stranger's ONNX file. This command reads it as `infer` would,
//! and runs it in a [`RawRunner`], which is a sandboxed process.
//! `src/clients/python/dlc/_onnx_session.py` is the other end of its standard input and output.
//!
//! The first response is the model's signature: its inputs and outputs, as JSON. Each request is
//! then a frame with the inputs of one pass. A response is two frames: the text of an error, which
//! is empty if there is none, and the result.

use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;

use dlc_import::ReadError;
use dlc_model::backend::BackendError;
use dlc_os::parent;
use dlc_runners::RawRunner;

use crate::local::frames::{read_frame, write_frame};

/// The arguments of `dlc onnx-session`.
#[derive(Clone, Debug, clap::Args)]
pub struct SessionArguments {
    /// An ONNX file
    model: PathBuf,
    /// A file to create, for a copy of the model with its external data inlined
    copy: PathBuf,
}

impl SessionArguments {
    /// Serves requests until the parent Python process ends, or closes the standard input.
    ///
    /// # Errors
    /// A frame cannot be read or written.
    pub fn serve(&self) -> io::Result<()> {
        parent::end_with_it()?;
        let mut input = io::stdin().lock();
        let mut output = io::stdout().lock();
        let runner = match self.start() {
            Ok((runner, signature)) => respond(&mut output, "", &signature).map(|()| runner)?,
            Err(error) => return respond(&mut output, &error.to_string(), &[]),
        };
        loop {
            let request = match read_frame(&mut input) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
                request => request?,
            };
            match runner.run(&request) {
                Ok(outputs) => respond(&mut output, "", &outputs)?,
                Err(error) => respond(&mut output, &error.to_string(), &[])?,
            }
        }
    }

    /// Writes the model to `self.copy` with its external data inlined, and loads the model in a
    /// sandbox. Also returns a JSON description of its inputs and outputs.
    fn start(&self) -> Result<(RawRunner, Vec<u8>), StartError> {
        let file = dlc_import::read_onnx_file(&self.model)?;
        File::create(&self.copy)
            .and_then(|mut copy| io::copy(&mut file.reader(), &mut copy))
            .map_err(|cause| StartError::Write { path: self.copy.clone(), cause })?;
        Ok(RawRunner::start(&file)?)
    }
}

fn respond(output: &mut impl Write, error: &str, result: &[u8]) -> io::Result<()> {
    write_frame(output, error.as_bytes())?;
    write_frame(output, result)?;
    output.flush()
}

/// Why a session cannot start. Python adds the path of the model to the message.
#[derive(Debug, thiserror::Error)]
enum StartError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(
        "its copy {path} cannot be written ({cause}): set TMPDIR to a directory with more space"
    )]
    Write { path: PathBuf, cause: io::Error },
    #[error(transparent)]
    Load(#[from] BackendError),
}
