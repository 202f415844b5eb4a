//! Discovers the address that this node advertises.
//!
//! Unless `--advertise` is given, it is the source address of the route to the other nodes. The
//! membership driver polls it, because a machine may get its address late or change it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use dlc_transport::source_ip_for;

use crate::config::ResolvedHosts;

/// Addresses reserved for documentation (RFC 5737, RFC 3849), for which a route lookup normally
/// finds the default route.
const DISTANT_ADDRESSES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

/// The address to advertise for a node listening on `listen`, or `None` if there is no route.
/// `member` is the address of any other known member.
pub(crate) fn discover(
    listen: SocketAddr,
    resolved: &ResolvedHosts,
    member: Option<SocketAddr>,
) -> Option<SocketAddr> {
    if resolved.advertised.is_some() {
        return resolved.advertised;
    }
    if listen.ip().is_loopback() {
        return Some(listen);
    }
    let destinations = member.iter().chain(&resolved.introducers);
    let ip = destinations.copied().find_map(source_ip_for)?;
    Some(SocketAddr::new(ip, listen.port()))
}

/// The IP address at which other machines reach this machine, or `None` if it is offline.
///
/// This is `advertised`, unless that is a loopback or unspecified address, as in a single-machine
/// cluster. Then it is the source address of the default route.
pub fn external_ip(advertised: IpAddr) -> Option<IpAddr> {
    if advertised.is_loopback() || advertised.is_unspecified() {
        // Any port would do, because only the route is looked up. Port 9 is "discard".
        let mut addresses = DISTANT_ADDRESSES.map(|ip| SocketAddr::new(ip, 9)).into_iter();
        addresses.find_map(source_ip_for)
    } else {
        Some(advertised)
    }
}
