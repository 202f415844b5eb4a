//! The interface between a node and its inference engines.
//!
//! `dlc_inference` implements it, and `bin/node.rs` hands the implementation to the daemon. Tests of
//! the daemon use a stub, so they need no libtorch.

use crate::manifest::Manifest;

/// Loads networks.
pub trait NetworkLoader: Send {
    /// Loads a network and runs it once, so that its first task is as fast as the others.
    fn load(&mut self, manifest: &Manifest, weights: &[u8]) -> Result<Box<dyn Network>, String>;

    /// Images that this machine computes at once.
    fn images_at_once(&self) -> u16;
}

/// A loaded network.
pub trait Network: Send + Sync {
    /// Returns the probability of each label for each of `count` images.
    ///
    /// *Shape*: `[count, channels, height, width]`.
    fn classify(&self, pixels: &[f32], count: usize) -> Result<Vec<Vec<f32>>, String>;

    /// As `classify`, but returns the numbers before the last layer.
    fn features(&self, pixels: &[f32], count: usize) -> Result<Vec<Vec<f32>>, String>;

    /// Whether the process of this network has ended, so that it must be loaded again.
    fn has_ended(&self) -> bool {
        false
    }
}

/// Turns texts into numbers that can be compared with the features of photographs.
pub type Encoder = Box<dyn Fn(&[String]) -> Result<Vec<Vec<f32>>, String> + Send + Sync>;
