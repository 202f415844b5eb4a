//! Has the cluster compute images, as attended jobs. Nothing stays there.
//!
//! | file | what it does |
//! |---|---|
//! | [`labels`] | gives photographs the labels of a network, or any words |
//! | [`look`] | finds out what a network says about photographs |
//! | [`files`] | finds the images, and reads them |
//! | [`heif`] | decodes HEIC files, which nodes cannot |
//! | [`answers`] | keeps what was computed, so that no image is computed twice |
//! | [`batches`] | sends images to the cluster, and collects their rows |

pub mod batches;
pub mod cache;
pub mod classifier;
pub mod files;
pub mod run;
