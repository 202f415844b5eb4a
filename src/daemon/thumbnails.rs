//! Makes thumbnails of the inputs that this node can read in place.

use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::bounded;
use dlc_image::isolated;
use dlc_protocol::client::{Refusal, Reply};
use dlc_protocol::results::SharedLocation;
use dlc_source::{FileError, Lookup, Shares, SourceError, WebError};

/// A slower read goes on, so that a later request finds the index of its archive.
const READ_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) struct Thumbnails {
    shares: Shares,
    lookup: Arc<Lookup>,
}

impl Thumbnails {
    pub(crate) fn new(shares: Shares) -> Thumbnails {
        Thumbnails { shares, lookup: Arc::default() }
    }

    /// Replies with a JPEG. The client never gets the file itself, which need not be an image.
    pub(crate) fn make(&self, location: SharedLocation, file: String, side: u32) -> Reply {
        let failed = |error: isolated::DecodeError| Refusal::Failed(error.to_string());
        let image = self.read(location, file);
        let jpeg = image.and_then(|image| isolated::thumbnail(&image, side).map_err(failed));
        jpeg.map_or_else(Reply::Refused, Reply::Bytes)
    }

    /// Reads on the threads of the share, which may hang.
    fn read(&self, location: SharedLocation, file: String) -> Result<Vec<u8>, Refusal> {
        let SharedLocation { root, selection } = location;
        let not_shared = Refusal::NotShared(root.clone());
        let threads = self.shares.threads(&root);
        let shares = self.shares.clone();
        let lookup = self.lookup.clone();
        let (sender, result) = bounded(1);
        let read = move || drop(sender.send(lookup.read(&shares, &root, selection, &file)));
        let _operation =
            threads.submit(read).map_err(|error| Refusal::Failed(error.to_string()))?;
        match result.recv_timeout(READ_TIMEOUT) {
            Ok(Ok(image)) => Ok(image),
            // Another node may be able to read it.
            Ok(Err(
                SourceError::Root(_)
                | SourceError::File(FileError::NotShared | FileError::Web(WebError::NotShared)),
            )) => Err(not_shared),
            Ok(Err(error)) => Err(Refusal::Failed(error.to_string())),
            Err(_) => Err(Refusal::Failed("reading the image takes too long: try again".into())),
        }
    }
}
