//! Network transport between cluster processes: binding and dialing sockets, encryption
//! ([`secure`]), and streaming blobs to ([`push`]) and from ([`pull`]) nodes.

mod dial;
pub mod pull;
pub mod push;
pub mod secure;
mod sockets;

pub use self::dial::{
    CONNECT_TIMEOUT, Dialer, canonical, connect, connect_udp, dial, set_tcp_options, source_ip_for,
};
pub use self::sockets::{BindError, BoundSockets, bind, host_name, listen_on_wildcard};
