//! Makes thumbnails of the input images in this node's shares.

use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::bounded;
use dlc_datasets::Lookup;
use dlc_image::isolated;
use dlc_messages::client::{Refusal, Reply};
use dlc_messages::results::SharedLocation;
use dlc_storage::{FileError, Shares, SourceError, WebError};
use dlc_types::row::RowImage;

/// How long a request waits for its image. A read that times out continues in the background, so
/// that a later request finds the image's archive, if any, already indexed.
const READ_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) struct Thumbnails {
    shares: Shares,
    lookup: Arc<Lookup>,
}

impl Thumbnails {
    pub(crate) fn new(shares: Shares) -> Thumbnails {
        Thumbnails { shares, lookup: Arc::default() }
    }

    /// Returns a reply with a JPEG thumbnail of `image`, at most `side` pixels wide and high. The
    /// original file is never sent, because it may be something other than an image.
    pub(crate) fn make(&self, location: SharedLocation, image: RowImage, side: u32) -> Reply {
        let content = match self.read(location, image) {
            Ok(content) => content,
            Err(refusal) => return Reply::Refused(refusal),
        };
        match isolated::thumbnail(&content, side) {
            Ok(jpeg) => Reply::Bytes(jpeg),
            Err(error) => Reply::Refused(Refusal::Failed(error.to_string())),
        }
    }

    /// Reads `image` on the I/O threads of its share, so that a hung mount blocks the caller for at
    /// most [`READ_TIMEOUT`].
    fn read(&self, location: SharedLocation, image: RowImage) -> Result<Vec<u8>, Refusal> {
        let SharedLocation { root, selection } = location;
        let not_shared = Refusal::NotShared(root.clone());
        let threads = self.shares.threads(&root);
        let shares = self.shares.clone();
        let lookup = self.lookup.clone();
        let (sender, result) = bounded(1);
        let read = move || drop(sender.send(lookup.read(&shares, &root, selection, &image)));
        let _operation =
            threads.submit(read).map_err(|error| Refusal::Failed(error.to_string()))?;
        match result.recv_timeout(READ_TIMEOUT) {
            Ok(Ok(content)) => Ok(content),
            // Another node may be able to read the file.
            Ok(Err(
                SourceError::Root(_)
                | SourceError::File(FileError::NotShared | FileError::Web(WebError::NotShared)),
            )) => Err(not_shared),
            Ok(Err(error)) => Err(Refusal::Failed(error.to_string())),
            Err(_) => Err(Refusal::Failed("reading the image takes too long: try again".into())),
        }
    }
}
