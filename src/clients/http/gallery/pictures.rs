//! Remembers the rows that pages have shown, because a browser loads their images later.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use dlc_evaluation::tile::Tile;
use dlc_messages::results::FileLocation;
use dlc_types::parts::hash;

/// The memory for one job. It holds 100,000 rows, unless they have maps.
const BYTES_MAX: usize = 32 << 20;

/// The latest rows of a job that any viewer has seen.
#[derive(Default)]
pub(super) struct Pictures {
    location: Option<FileLocation>,
    tiles: HashMap<String, Arc<Tile>>,
    /// The keys of `tiles`, oldest first.
    order: VecDeque<String>,
    bytes: usize,
}

impl Pictures {
    /// Adds `tiles` and their neighbors, whose images are at `location`.
    pub(super) fn add(&mut self, location: Option<FileLocation>, tiles: Vec<Tile>) {
        self.location = location;
        for picture in tiles.into_iter().flat_map(Tile::into_pictures) {
            let id = row_id(&picture);
            if self.tiles.contains_key(&id) {
                continue;
            }
            while self.bytes > BYTES_MAX
                && let Some(oldest) = self.order.pop_front()
            {
                self.bytes -= self.tiles.remove(&oldest).map_or(0, |tile| tile.picture_bytes());
            }
            self.bytes += picture.picture_bytes();
            self.order.push_back(id.clone());
            self.tiles.insert(id, picture.into());
        }
    }

    /// Returns the location of the job's images, and the tile with the id `row`.
    pub(super) fn find(&self, row: &str) -> Option<(FileLocation, Arc<Tile>)> {
        Some((self.location.clone()?, self.tiles.get(row)?.clone()))
    }
}

/// Returns a digest of the name and the version of the row's image, because the position of a row
/// changes while the job runs.
pub(super) fn row_id(tile: &Tile) -> String {
    format!("{:016x}", hash(tile.image()))
}
