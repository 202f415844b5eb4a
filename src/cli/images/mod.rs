//! The commands that work on local images. [`dlc_client::images`] runs the inference.
//!
//! | module | purpose |
//! |---|---|
//! | [`classify`](mod@classify) | `classify`: one result row per image |
//! | [`find`](mod@find) | `find`: search by text or by example |
//! | [`output`] | the output options that these two share |
//! | [`report`], [`sort`] | `--report` and `--sort-into` |
//! | [`train`](mod@train) | `train NAME DIRECTORY`: a linear probe for the user's own classes |

mod classified;
pub(crate) mod classify;
pub(crate) mod find;
pub(crate) mod output;
mod report;
mod sort;
pub(crate) mod train;
