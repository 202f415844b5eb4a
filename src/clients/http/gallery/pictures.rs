//! Remembers the rows that pages have shown, because a browser loads their images later.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use dlc_evaluation::tile::Tile;
use dlc_messages::results::FileLocation;
use dlc_types::parts::hash;

/// The memory for the earlier pages of one job. It holds 100,000 rows, unless they have maps.
const BYTES_MAX: usize = 32 << 20;

/// The latest rows of a job that any viewer has seen.
#[derive(Default)]
pub(super) struct Pictures {
    location: Option<FileLocation>,
    /// Each tile by its id, with its key in `order`.
    tiles: HashMap<String, (u64, Arc<Tile>)>,
    /// The ids, in the order in which their rows were last shown.
    order: BTreeMap<u64, String>,
    bytes: usize,
}

impl Pictures {
    /// Adds `tiles` and their neighbors, whose images are at `location`.
    pub(super) fn add(&mut self, location: Option<FileLocation>, tiles: Vec<Tile>) {
        self.location = location;
        while self.bytes > BYTES_MAX
            && let Some((_, oldest)) = self.order.pop_first()
        {
            self.remove(&oldest);
        }
        for picture in tiles.into_iter().flat_map(Tile::into_pictures) {
            let id = row_id(&picture);
            self.remove(&id);
            let position = self.order.last_key_value().map_or(0, |(last, _)| last + 1);
            self.bytes += picture.picture_bytes();
            self.order.insert(position, id.clone());
            self.tiles.insert(id, (position, picture.into()));
        }
    }

    fn remove(&mut self, id: &str) {
        if let Some((position, tile)) = self.tiles.remove(id) {
            self.order.remove(&position);
            self.bytes -= tile.picture_bytes();
        }
    }

    /// Returns the location of the job's images, and the tile with the id `row`.
    pub(super) fn find(&self, row: &str) -> Option<(FileLocation, Arc<Tile>)> {
        Some((self.location.clone()?, self.tiles.get(row)?.1.clone()))
    }
}

/// Returns a digest of the name and the version of the row's image, because the position of a row
/// changes while the job runs.
pub(super) fn row_id(tile: &Tile) -> String {
    format!("{:016x}", hash(tile.image()))
}
