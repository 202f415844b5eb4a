//! Commands for folders of images, and what they write. [`dlc_client::images`] has the images computed.
//!
//! | file | what it does |
//! |---|---|
//! | [`classify`](mod@classify) | `classify`: one row for each image |
//! | [`find`](mod@find) | `find`: the photographs that show what a text says |
//! | [`rows`] | writes the rows, the report and the sorted folders |
//! | [`learn`](mod@learn) | `train NAME FOLDER`: a network for the user's own classes |
//! | [`examples`] | finds the classes in a folder |
//! | [`report`] | judges such a network |
//! | [`keywords`] | `--keywords`: writes labels where programs for photographs look for them |
//! | [`xmp`] | changes keywords in XMP data, and nothing else |
//! | [`embedded`] | finds and replaces the XMP data in photographs |
//! | [`sorted`] | `--sort-into`: puts images into folders with their labels |
//! | [`page`] | `--report`: writes a page that shows the images by label |

pub mod classify;
pub mod find;
pub mod rows;
pub mod train;
