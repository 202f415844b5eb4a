//! Images that are decoded during one pass for a later pass, so that the model does not wait for
//! the first batch of each pass.

use std::collections::BTreeMap;

use dlc_types::Time;

use crate::decoder::Prepared;

/// A cache of images that were decoded before the model needs them. A key `K` must identify the
/// file and the model.
///
/// The caller should keep the images' total bytes within the [free capacity](crate::Feed::room) of
/// the model's current input queue.
pub struct Lookahead<K> {
    /// The images with their expiry times. The key includes a sequence number, because two tasks
    /// may need the same image.
    images: BTreeMap<(K, u64), (Time, Prepared)>,
    next_sequence: u64,
    bytes: usize,
}

impl<K> Default for Lookahead<K> {
    fn default() -> Self {
        Lookahead { images: BTreeMap::new(), next_sequence: 0, bytes: 0 }
    }
}

impl<K: Ord + Clone> Lookahead<K> {
    /// Returns the total size of the waiting images, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Keeps an image for a single `take`, at least until `expiry`. A very large image is dropped
    /// instead.
    pub fn insert(&mut self, key: K, image: Prepared, expiry: Time) {
        // An image with tiles or crops holds its whole file. Reading a large file again is better
        // than keeping it in memory.
        if image.bytes() as u64 > dlc_image::FILE_BYTES_MAX {
            return;
        }
        self.bytes += image.bytes();
        self.images.insert((key, self.next_sequence), (expiry, image));
        self.next_sequence += 1;
    }

    /// Removes and returns one image with this key.
    pub fn take(&mut self, key: &K) -> Option<Prepared> {
        let copies = (key.clone(), 0)..=(key.clone(), u64::MAX);
        let (_, (_, image)) = self.images.extract_if(copies, |_, _| true).next()?;
        self.bytes -= image.bytes();
        Some(image)
    }

    /// Drops the images that were not taken before their expiry.
    pub fn drop_expired(&mut self, now: Time) {
        for (_, (_, image)) in self.images.extract_if(.., |_, (expiry, _)| *expiry <= now) {
            self.bytes -= image.bytes();
        }
    }
}
