//! At which address others reach this node.
//!
//! Nobody configures it: it is the address from which this machine sends to the others. The driver of `membership` looks
//! again and again, because a machine may get its address late, or another one.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use dlc_transport::source_towards;

use crate::config::NamedAddresses;

/// No machine has these addresses, which are for examples. The way to them is the way to everywhere.
const ANYWHERE: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

/// The address of a node that listens at `listen`. `member` is another member, if this node knows one. `None` without a
/// network.
pub(crate) fn observe(
    listen: SocketAddr,
    named: &NamedAddresses,
    member: Option<SocketAddr>,
) -> Option<SocketAddr> {
    if named.advertised.is_some() {
        return named.advertised;
    }
    if listen.ip().is_loopback() {
        return Some(listen);
    }
    let others = member.iter().chain(&named.introducers);
    let ip = others.copied().find_map(source_towards)?;
    Some(SocketAddr::new(ip, listen.port()))
}

/// Where people on other machines reach this one. `announced` is the address that this process has given to others, who may all
/// be on this machine. `None` without a network.
pub fn outside(announced: IpAddr) -> Option<IpAddr> {
    if announced.is_loopback() || announced.is_unspecified() {
        let mut ways = ANYWHERE.map(|ip| SocketAddr::new(ip, 9)).into_iter();
        ways.find_map(source_towards)
    } else {
        Some(announced)
    }
}
