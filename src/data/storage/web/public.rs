//! Keeps requests away from this machine, its network and its cloud's metadata service.
//!
//! The ranges are those of IANA's registries of special-purpose addresses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

pub(super) fn is_public(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => is_public_v4(address),
        IpAddr::V6(address) => is_public_v6(address),
    }
}

fn is_public_v4(address: Ipv4Addr) -> bool {
    !matches!(
        address.octets(),
        // Besides the private, loopback, link-local, multicast and reserved ranges, these are
        // carrier-grade NAT (100.64/10), IETF protocols (192.0.0/24) and benchmarks (198.18/15).
        [0 | 10 | 127 | 224.., ..]
            | [100, 64..=127, ..]
            | [169, 254, ..]
            | [172, 16..=31, ..]
            | [192, 168, ..]
            | [192, 0, 0, _]
            | [198, 18 | 19, ..]
            // Azure's host agent.
            | [168, 63, 129, 16]
    )
}

fn is_public_v6(address: Ipv6Addr) -> bool {
    match address.segments() {
        // NAT64 leads to the IPv4 address at its end.
        [0x64, 0xff9b, 0, 0, 0, 0, ..] => {
            is_public_v4(Ipv4Addr::from_bits(address.to_bits() as u32))
        }
        // Teredo and 6to4 are tunnels to any IPv4 address.
        [0x2001, 0, ..] | [0x2002, ..] => false,
        // Only 2000::/3 is allocated for global unicast.
        [first, ..] => (0x2000..0x4000).contains(&first),
    }
}
