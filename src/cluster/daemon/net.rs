//! TCP networking: inbound connections, outbound peer connections, DNS and address discovery.

pub(crate) mod address;
pub(crate) mod bandwidth;
pub(crate) mod connections;
pub(crate) mod dial;
pub(crate) mod dns;
pub(crate) mod peers;
mod waiting_room;
