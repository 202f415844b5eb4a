//! Formats apart from any storage: a source finds the inputs in a [`Store`], and reads them.

use std::sync::Arc;

use dlc_protocol::listing::{ListedFile, Locator, RelativePath};

use crate::error::{RootError, SourceError};
use crate::labels::Labels;
use crate::store::{Skip, Store};

/// The inputs of a job, in one format. [`open`](crate::open) chooses the implementation. All
/// methods that return a `Result` may block.
pub trait Source: Send + Sync {
    /// Returns the store of the job's root.
    fn store(&self) -> &dyn Store;

    /// Lists the inputs from the beginning, or after the input with the position `after`, which
    /// another node may have listed. Their order is the same on all nodes.
    ///
    /// # Errors
    /// The root is unreadable or empty.
    fn list(&self, after: Option<&[u8]>) -> Result<Items, RootError>;

    /// Returns the true labels of the inputs that [`Source::list`] gives none. A node also lists
    /// just to compare its directory with those of others, and does not load these then.
    ///
    /// # Errors
    /// The root has failed.
    fn labels(&self) -> Result<Labels, RootError> {
        Ok(Labels::default())
    }

    /// Returns the encoded image of each input, in order. They come together so that a format can
    /// read neighbors with one request.
    fn read(&self, inputs: &[Locator]) -> Vec<Result<Vec<u8>, SourceError>> {
        inputs.iter().map(|input| self.store().read(input)).collect()
    }
}

/// A listing of a [`Source`]. It cannot continue after an error.
pub type Items = Box<dyn Iterator<Item = Result<Item, RootError>> + Send>;

/// What a [`Source`] has found.
pub enum Item {
    /// It gets a row, which may be an error row.
    Input {
        /// Its key and locator.
        file: ListedFile,
        /// Where the listing continues after it, in the source's own encoding.
        position: Arc<[u8]>,
    },
    /// It gets no row, and is counted.
    Skipped(RelativePath, Skip),
}
