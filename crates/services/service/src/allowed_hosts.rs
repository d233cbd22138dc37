//! The hosts to which clients can make the server connect (ADR 145).

use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::{fmt, io};

use security::IpNet;

/// The networks that a wildcard does not reach: this machine, private and link-local networks, which
/// include the metadata services of clouds, and the prefixes that embed an IPv4 address.
const INTERNAL_NETWORKS: [&str; 17] = [
    "0.0.0.0/8",
    "10.0.0.0/8",
    "100.64.0.0/10",
    "127.0.0.0/8",
    "168.63.129.16/32",
    "169.254.0.0/16",
    "172.16.0.0/12",
    "192.0.0.0/24",
    "192.168.0.0/16",
    "198.18.0.0/15",
    "224.0.0.0/3",
    "::/96",
    "64:ff9b::/32",
    "2001::/32",
    "2002::/16",
    "fc00::/7",
    "fe00::/7",
];

/// The value of `security.allowed_hosts` or `agents.push_hosts`. The default allows no host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AllowedHosts(Arc<[Entry]>);

#[derive(Debug, PartialEq, Eq)]
struct Entry {
    text: String,
    hosts: Hosts,
    /// `None` allows all ports.
    port: Option<u16>,
}

#[derive(Debug, PartialEq, Eq)]
enum Hosts {
    /// One name, with whatever addresses it has.
    Name(String),
    /// The names with this ending, which is empty for `*`.
    Wildcard(String),
    Network(IpNet),
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|it| it.is_ascii_alphanumeric() || b"-._".contains(&it))
}

fn is_public(address: IpAddr) -> bool {
    let mut internal = INTERNAL_NETWORKS.iter().filter_map(|text| text.parse::<IpNet>().ok());
    !internal.any(|network| network.contains(address))
}

/// Splits `host:port`. The host is returned in lower case and without brackets.
fn split(address: &str) -> Option<(String, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host.trim_matches(['[', ']']).to_ascii_lowercase(), port.parse().ok()?))
}

impl Entry {
    fn parse(text: &str) -> Option<Self> {
        // The last group of an IPv6 address can look like a port.
        let (host, port) = match split(text) {
            Some((host, port)) if text.parse::<IpNet>().is_err() => (host, Some(port)),
            Some(_) | None => (text.trim_matches(['[', ']']).to_ascii_lowercase(), None),
        };

        let hosts = match (host.parse(), host.strip_prefix('*')) {
            (Ok(network), _) => Hosts::Network(network),
            (_, Some(end)) if end.is_empty() || (end.starts_with('.') && is_name(end)) => {
                Hosts::Wildcard(end.to_owned())
            }
            _ if is_name(&host) => Hosts::Name(host.clone()),
            _ => return None,
        };
        Some(Self { text: text.to_owned(), hosts, port })
    }
}

impl AllowedHosts {
    /// Parses names, `*.` patterns, addresses and networks, each with an optional port. Returns `None`
    /// if one is malformed.
    pub fn parse(entries: &[String]) -> Option<Self> {
        entries.iter().map(|text| Entry::parse(text.trim())).collect::<Option<_>>().map(Self)
    }

    /// Returns the entries as they were written.
    pub fn entries(&self) -> Vec<String> {
        self.0.iter().map(|entry| entry.text.clone()).collect()
    }

    /// Checks `host:port` without resolving it.
    ///
    /// # Errors
    ///
    /// Returns a message that names the setting.
    pub fn check(&self, address: &str) -> Result<(), String> {
        let is_allowed = split(address).is_some_and(|(host, port)| match host.parse() {
            Ok(ip) => self.allows_address(port, ip, |end| end.is_empty()),
            Err(_) => {
                is_name(&host)
                    && self.on_port(port).any(|hosts| match hosts {
                        Hosts::Name(name) => *name == host,
                        Hosts::Wildcard(end) => host.ends_with(end),
                        Hosts::Network(_) => false,
                    })
            }
        });
        if is_allowed { Ok(()) } else { Err(not_allowed(address.escape_default())) }
    }

    /// Checks and resolves `host:port`, and blocks meanwhile. The caller must connect to one of the
    /// returned addresses, because a second lookup can have another result.
    ///
    /// # Errors
    ///
    /// Fails if the host has no address that is allowed.
    pub fn resolve(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        let denied = |message| io::Error::new(io::ErrorKind::PermissionDenied, message);
        self.check(address).map_err(denied)?;

        let (host, port) = split(address).unwrap_or_default();
        let mut found: Vec<_> = (host.as_str(), port).to_socket_addrs()?.collect();
        let first = found.first().map_or(Ipv4Addr::UNSPECIFIED.into(), SocketAddr::ip);

        // A host that is allowed by its exact name can have any address.
        if !self.on_port(port).any(|hosts| matches!(hosts, Hosts::Name(name) if *name == host)) {
            found.retain(|one| self.allows_address(port, one.ip(), |end| host.ends_with(end)));
        }
        if found.is_empty() {
            return Err(denied(not_allowed(format_args!("{address} at the address {first}"))));
        }
        Ok(found)
    }

    fn on_port(&self, port: u16) -> impl Iterator<Item = &Hosts> {
        let entries = self.0.iter().filter(move |entry| entry.port.is_none_or(|own| own == port));
        entries.map(|entry| &entry.hosts)
    }

    /// `has_ending` tells whether a wildcard matches the host to which the address belongs.
    fn allows_address(&self, port: u16, ip: IpAddr, has_ending: impl Fn(&str) -> bool) -> bool {
        self.on_port(port).any(|hosts| match hosts {
            Hosts::Name(_) => false,
            Hosts::Wildcard(end) => has_ending(end) && is_public(ip),
            Hosts::Network(network) => network.contains(ip),
        })
    }
}

#[cfg(feature = "http")]
mod http {
    use ureq::config::Config;
    use ureq::http::Uri;
    use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
    use ureq::unversioned::transport::{DefaultConnector, NextTimeout};
    use ureq::{Agent, Error};

    use super::AllowedHosts;

    /// The number of addresses that the library can hold.
    const ADDRESSES: usize = 16;

    impl AllowedHosts {
        /// Creates an HTTP client that connects only to these hosts. `config` must have no proxy.
        pub fn http_agent(&self, config: Config) -> Agent {
            Agent::with_parts(config, DefaultConnector::default(), self.clone())
        }
    }

    impl Resolver for AllowedHosts {
        fn resolve(
            &self,
            uri: &Uri,
            _: &Config,
            _: NextTimeout,
        ) -> Result<ResolvedSocketAddrs, Error> {
            let named = uri.scheme().zip(uri.authority());
            let address =
                named.and_then(|(scheme, host)| DefaultResolver::host_and_port(scheme, host));
            let found = Self::resolve(self, &address.ok_or(Error::HostNotFound)?)?;
            let mut addresses = self.empty();
            for address in found.into_iter().take(ADDRESSES) {
                addresses.push(address);
            }
            Ok(addresses)
        }
    }
}

fn not_allowed(host: impl fmt::Display) -> String {
    format!("the host {host} is not allowed; add it to security.allowed_hosts")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hosts(entries: &[&str]) -> Option<AllowedHosts> {
        AllowedHosts::parse(&Vec::from_iter(entries.iter().map(|it| (*it).to_owned())))
    }

    #[test]
    fn hosts_match_by_name_ending_network_and_port() {
        let allowed = hosts(&["DB.test:5432", "*.example.com", "10.0.0.0/8:80", "::1"]).unwrap();
        for address in ["db.test:5432", "a.b.example.com:1", "10.1.2.3:80", "[::1]:9"] {
            assert_eq!(allowed.check(address), Ok(()), "{address}");
        }
        for address in ["db.test:1", "badexample.com:1", "a#.example.com:1", "10.1.2.3:81", "a"] {
            assert!(allowed.check(address).is_err(), "{address}");
        }
        for entry in ["", "*example.com", "a.*.com", "http://a", "a:port"] {
            assert_eq!(hosts(&[entry]), None, "{entry}");
        }
    }

    #[test]
    fn wildcard_reaches_only_public_addresses() {
        let all = hosts(&["*"]).unwrap();
        assert!(all.resolve("8.8.8.8:53").is_ok());
        for host in ["localhost", "2130706433", "169.254.169.254", "[::ffff:127.0.0.1]", "[::]"] {
            assert!(all.resolve(&format!("{host}:80")).is_err(), "{host}");
        }
        assert!(hosts(&["*", "127.0.0.0/8"]).unwrap().resolve("localhost:80").is_ok());
        assert!(hosts(&["localhost"]).unwrap().resolve("localhost:80").is_ok());
        assert!(INTERNAL_NETWORKS.iter().all(|text| text.parse::<IpNet>().is_ok()));
    }
}
