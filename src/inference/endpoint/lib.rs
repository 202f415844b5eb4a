//! Asks a vision-language model about each image, through an OpenAI-compatible server.
//!
//! An *endpoint* is a name for such a server. A job has only that name, and its [`Prompt`]. The
//! owner of each node gives the name a URL, a key and a limit on the requests in flight, which
//! together are a [`Server`]. A *call* is the request for one image.
//!
//! ```text
//! task ── Caller::queue ──► Queue ──► one thread per call ──► Server
//!      ◄─ Caller::collect ─       ◄────────── Reply ──────────
//! ```
//!
//! | module | responsibility |
//! |---|---|
//! | [`prompt`] | what a job asks, and the model that stands for that in the cluster |
//! | [`schema`] | the columns of a JSON Schema, and the validation of answers |
//! | [`image`] | the JPEG that the server sees |
//! | [`server`] | the HTTP request, and the key |
//! | [`reply`] | what a response means |
//! | [`queue`] | which call is sent next, and who is to blame for a failure. It does no I/O. |
//! | [`caller`] | the threads, and the interface for a node's tasks |
//!
//! # Left out
//!
//! There are no batch APIs and no streaming. So a server that freezes without closing its
//! connections is noticed only when its calls time out, after 30 minutes. A model that declines in
//! plain prose cannot be told from a model that answers.

mod caller;
mod image;
mod private_network;
mod prompt;
mod queue;
mod reply;
mod schema;
mod server;

pub use self::caller::{Caller, Endpoints};
pub use self::image::{DEFAULT_SIDE, Image, SIDE_MAX};
pub use self::prompt::{Prompt, PromptError};
pub use self::queue::{Collected, FinishedCall};
pub use self::schema::SchemaError;
pub use self::server::{
    BaseUrl, DEFAULT_REQUESTS, KEY_VARIABLE, Key, REQUESTS_MAX, Server, ServerError, check_name,
};
