//! Inference on local images. They are submitted in ephemeral jobs, so nothing stays in the
//! cluster.
//!
//! | module | purpose |
//! |---|---|
//! | [`classifier`] | turns embeddings into labels, with a model's own head or zero-shot |
//! | [`labels`] | parses lists of zero-shot labels |
//! | [`prompts`] | embeds labels and queries with the node's text encoder |
//! | [`search`] | ranks embeddings by a text or an example image |
//! | [`run`] | runs a model over local files, skipping cached results |
//! | [`files`] | finds, reads and converts image files |
//! | [`cache`] | the on-disk result cache |
//! | `finished` | the result of a run for one file |
//! | `readers` | the threads that read and crop the files of a run |
//! | `references` | the files of a run that nodes read in place |
//! | [`pipeline`] | feeds images from memory or from files into a session |
//! | [`session`] | stages images for a job, and takes their rows |

pub mod cache;
pub mod classifier;
pub mod files;
mod finished;
pub mod labels;
pub mod pipeline;
pub mod prompts;
mod readers;
mod references;
pub mod run;
pub mod search;
pub mod session;
