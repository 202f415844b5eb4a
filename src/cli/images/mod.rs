//! The commands that work on local images. [`dlc_client::images`] runs the inference, and
//! [`dlc_photos`] writes keywords, sorted directories and reports.
//!
//! | module | purpose |
//! |---|---|
//! | [`classify`](mod@classify) | `classify`: one result row per image |
//! | [`find`](mod@find) | `find`: search by text or by example |
//! | [`output`] | the output options that these two share |
//! | [`train`](mod@train) | `train NAME DIRECTORY`: a linear probe for the user's own classes |

pub mod classify;
pub(crate) mod find;
pub(crate) mod output;
pub(crate) mod train;
