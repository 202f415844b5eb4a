//! Network transport between cluster processes: binding and dialing sockets, encryption
//! ([`secure`]), and streaming blobs to ([`push`]) and from ([`pull`]) nodes.

mod dial;
pub mod pull;
pub mod push;
pub mod secure;
mod sockets;

pub use self::dial::{
    CONNECT_TIMEOUT, Dialer, canonical, connect, datagrams_to, dial, set_options, source_towards,
};
pub use self::sockets::{BindError, Bound, bind, host_name, listen_everywhere};
