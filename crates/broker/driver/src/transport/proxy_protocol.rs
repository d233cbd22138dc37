//! Parser for PROXY protocol headers, versions 1 and 2, which carry the address of a client behind
//! a proxy.
//!
//! TLVs are skipped and are never used for authentication.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::task::Poll;

use bytes::Buf;

use crate::transport::state::SocketAddrs;

/// `PROXY TCP4 203.0.113.7 10.0.0.1 40000 1883\r\n`
const TEXT: &[u8] = b"PROXY ";

/// Maximum length of a version 1 header.
const TEXT_MAX: usize = 107;

/// `[these 12 bytes][version: 4 bits][command: 4][family: 8][length: u16][addresses][TLVs]`
const BINARY: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";

/// Length of the fixed part of a version 2 header.
const BINARY_HEAD: usize = 16;

/// Maximum accepted length of a version 2 header.
const BINARY_MAX: usize = 4096;

/// The commands of version 2: the proxy connects on its own behalf, or for a client.
const COMMAND_LOCAL: u8 = 0x20;
const COMMAND_PROXY: u8 = 0x21;

/// The families of TCP over IPv4 and IPv6.
const FAMILY_TCP4: u8 = 0x11;
const FAMILY_TCP6: u8 = 0x21;

/// The size of two addresses and two ports in each family.
const TCP4_BYTES: usize = 12;
const TCP6_BYTES: usize = 36;

/// The result of parsing the start of a connection.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ProxyHeader {
    /// More bytes are needed.
    Partial,
    /// A header of this length. It has no addresses if the proxy connects on its own behalf.
    Complete(usize, Option<SocketAddrs>),
    /// The bytes are not a valid header.
    Missing,
}

/// Parses the header at the start of `bytes`.
pub(crate) fn read(bytes: &[u8]) -> ProxyHeader {
    let begins = |with: &[u8]| bytes.iter().zip(with).all(|(byte, expected)| byte == expected);
    if begins(BINARY) {
        read_binary(bytes)
    } else if begins(TEXT) {
        read_text(bytes)
    } else {
        ProxyHeader::Missing
    }
}

/// Returns the client address in a PROXY protocol header, or `proxy` if the header has none. The
/// result is pending while the header is incomplete, and `None` if it is invalid.
pub fn proxied_client(bytes: &[u8], proxy: SocketAddr) -> Poll<Option<SocketAddr>> {
    match read(bytes) {
        ProxyHeader::Partial => Poll::Pending,
        ProxyHeader::Complete(_, addrs) => Poll::Ready(Some(addrs.map_or(proxy, |it| it.remote))),
        ProxyHeader::Missing => Poll::Ready(None),
    }
}

fn read_text(bytes: &[u8]) -> ProxyHeader {
    let line = &bytes[..bytes.len().min(TEXT_MAX)];
    let Some(end) = line.windows(2).position(|two| two == b"\r\n") else {
        return if line.len() < TEXT_MAX { ProxyHeader::Partial } else { ProxyHeader::Missing };
    };

    let words: Vec<_> = line[..end].split(|byte| *byte == b' ').map(str::from_utf8).collect();
    let addrs = match words[..] {
        [_, Ok("UNKNOWN"), ..] => None,
        [_, Ok("TCP4" | "TCP6"), Ok(from), Ok(to), Ok(from_port), Ok(to_port)] => {
            let address =
                |ip: &str, port: &str| Some(SocketAddr::new(ip.parse().ok()?, port.parse().ok()?));
            let Some(remote) = address(from, from_port) else { return ProxyHeader::Missing };
            let Some(local) = address(to, to_port) else { return ProxyHeader::Missing };
            Some(SocketAddrs { remote, local })
        }
        _ => return ProxyHeader::Missing,
    };
    ProxyHeader::Complete(end + 2, addrs)
}

/// Parses a version 2 header. An invalid one counts as [`ProxyHeader::Missing`].
fn read_binary(bytes: &[u8]) -> ProxyHeader {
    let Some(mut head) = bytes.get(BINARY.len()..BINARY_HEAD) else { return ProxyHeader::Partial };
    let command = head.get_u8();
    let family = head.get_u8();
    let total = BINARY_HEAD + usize::from(head.get_u16());
    if total > BINARY_MAX || !matches!(command, COMMAND_LOCAL | COMMAND_PROXY) {
        return ProxyHeader::Missing;
    }

    let Some(mut body) = bytes.get(BINARY_HEAD..total) else { return ProxyHeader::Partial };
    let (from, to): (IpAddr, IpAddr) = match (command, family) {
        (COMMAND_PROXY, FAMILY_TCP4) if body.len() >= TCP4_BYTES => {
            let from = Ipv4Addr::from_bits(body.get_u32());
            let to = Ipv4Addr::from_bits(body.get_u32());
            (from.into(), to.into())
        }
        (COMMAND_PROXY, FAMILY_TCP6) if body.len() >= TCP6_BYTES => {
            let from = Ipv6Addr::from_bits(body.get_u128());
            let to = Ipv6Addr::from_bits(body.get_u128());
            (from.into(), to.into())
        }
        // The body is too short for the addresses of its family.
        (COMMAND_PROXY, FAMILY_TCP4 | FAMILY_TCP6) => return ProxyHeader::Missing,
        // The proxy's own connections and other families are accepted without client addresses.
        _ => return ProxyHeader::Complete(total, None),
    };

    let remote = SocketAddr::new(from, body.get_u16());
    let local = SocketAddr::new(to, body.get_u16());
    ProxyHeader::Complete(total, Some(SocketAddrs { remote, local }))
}

/// Reads arbitrary bytes as a header, for the fuzz target.
///
/// # Panics
///
/// Panics if the bytes after a header change its meaning.
pub fn fuzz_proxy_header(bytes: &[u8]) {
    if let header @ ProxyHeader::Complete(length, _) = read(bytes) {
        assert_eq!(read(&bytes[..length]), header);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ends(remote: &str, local: &str) -> Option<SocketAddrs> {
        Some(SocketAddrs { remote: remote.parse().unwrap(), local: local.parse().unwrap() })
    }

    /// Checks that the header parses with trailing data, and that each of its prefixes is partial.
    fn whole(header: &[u8], expected: Option<SocketAddrs>) {
        let followed = [header, b"\x10\x0c"].concat();
        assert_eq!(read(&followed), ProxyHeader::Complete(header.len(), expected));
        for end in 0..header.len() {
            assert_eq!(read(&header[..end]), ProxyHeader::Partial, "{end} bytes");
        }
    }

    fn binary(command: u8, family: u8, rest: &[u8]) -> Vec<u8> {
        let length = (rest.len() as u16).to_be_bytes();
        [BINARY, &[command, family], &length, rest].concat()
    }

    #[test]
    fn proxy_header_yields_addresses_in_both_versions() {
        whole(
            b"PROXY TCP4 203.0.113.7 10.0.0.1 400 1883\r\n",
            ends("203.0.113.7:400", "10.0.0.1:1883"),
        );
        whole(b"PROXY TCP6 2001:db8::1 ::1 400 1883\r\n", ends("[2001:db8::1]:400", "[::1]:1883"));
        whole(b"PROXY UNKNOWN\r\n", None);
        let v4 = [203, 0, 113, 7, 10, 0, 0, 1, 1, 144, 7, 91];
        whole(&binary(0x21, 0x11, &v4), ends("203.0.113.7:400", "10.0.0.1:1883"));
        // A TLV with a certificate common name is ignored.
        let more = [&v4[..], &[0x22, 0, 3, b'a', b'd', b'a']].concat();
        whole(&binary(0x21, 0x11, &more), ends("203.0.113.7:400", "10.0.0.1:1883"));
        let mut v6 = [0; 36];
        v6[15] = 1;
        v6[31] = 2;
        v6[33] = 3;
        v6[35] = 4;
        whole(&binary(0x21, 0x21, &v6), ends("[::1]:3", "[::2]:4"));
        whole(&binary(0x20, 0, &[]), None);
    }

    #[test]
    fn invalid_proxy_header_is_detected_immediately() {
        let long = format!("PROXY UNKNOWN {}", "x".repeat(TEXT_MAX));
        let cases: [&[u8]; 8] = [
            b"\x10\x0c\x00\x04MQTT",
            b"\x16\x03\x01",
            b"PROXY TCP4 1.2.3.4 5.6.7.8 1\r\n",
            b"PROXY TCP4 1.2.3 5.6.7.8 1 2\r\n",
            long.as_bytes(),
            &binary(0x31, 0x11, &[0; 12]),
            &binary(0x21, 0x11, &[0; 11]),
            &binary(0x21, 0x11, &[0; 5000]),
        ];
        for bytes in cases {
            assert_eq!(read(bytes), ProxyHeader::Missing, "{bytes:?}");
        }
    }
}
