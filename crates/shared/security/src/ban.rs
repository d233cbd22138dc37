//! Bans, which reject users, client ids or addresses regardless of their grants.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// Maximum number of bans.
const BANS_MAX: usize = 100_000;
/// Maximum length of a banned name or a reason, in bytes.
const TEXT_MAX: usize = 1024;

/// An IP network in CIDR notation, such as `10.1.0.0/16`. A single address has the full prefix
/// length.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IpNet {
    first: IpAddr,
    prefix_len: u8,
}

impl IpNet {
    /// Returns the network of `address` with a prefix length of `bits`.
    pub fn of(address: IpAddr, bits: u8) -> Self {
        let cut = |width: u32| u32::from(bits).min(width);
        let first = match address.to_canonical() {
            IpAddr::V4(v4) => {
                let mask = u32::MAX.checked_shl(32 - cut(32)).unwrap_or(0);
                IpAddr::V4(Ipv4Addr::from_bits(v4.to_bits() & mask))
            }
            IpAddr::V6(v6) => {
                let mask = u128::MAX.checked_shl(128 - cut(128)).unwrap_or(0);
                IpAddr::V6(Ipv6Addr::from_bits(v6.to_bits() & mask))
            }
        };
        Self { first, prefix_len: bits.min(address_bits(first)) }
    }

    /// Returns the number of bits that all addresses of the network share.
    pub fn prefix_len(&self) -> u8 {
        self.prefix_len
    }

    /// Returns `true` if `address` is in the network.
    pub fn contains(&self, address: IpAddr) -> bool {
        address.to_canonical().is_ipv4() == self.first.is_ipv4()
            && Self::of(address, self.prefix_len) == *self
    }
}

/// Returns the width of the address in bits.
fn address_bits(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

impl fmt::Display for IpNet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.prefix_len == address_bits(self.first) {
            self.first.fmt(f)
        } else {
            write!(f, "{}/{}", self.first, self.prefix_len)
        }
    }
}

impl FromStr for IpNet {
    type Err = BanError;

    fn from_str(text: &str) -> Result<Self, BanError> {
        let (address, bits) = match text.split_once('/') {
            Some((address, bits)) => (address, Some(bits)),
            None => (text, None),
        };
        let address: IpAddr = address.parse().map_err(|_| BanError::Address)?;
        let bits = match bits {
            Some(bits) => bits.parse().map_err(|_| BanError::Address)?,
            None => address_bits(address),
        };

        if bits > address_bits(address) {
            return Err(BanError::Address);
        }

        // An IPv4-mapped network becomes an IPv4 network, whose prefix lacks the first 96 bits.
        // A shorter prefix already counts the bits of the IPv4 address.
        let mapping_bits = address_bits(address) - address_bits(address.to_canonical());
        Ok(Self::of(address, bits.checked_sub(mapping_bits).unwrap_or(bits)))
    }
}

/// The target of a ban. Its text form also identifies the ban: `user:ada`, `client:pump-7` or
/// `address:10.1.0.0/16`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum BanTarget {
    /// A user.
    User(String),
    /// A client id.
    Client(String),
    /// An IP address or network.
    Address(IpNet),
}

impl fmt::Display for BanTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::User(name) => write!(f, "user:{name}"),
            Self::Client(name) => write!(f, "client:{name}"),
            Self::Address(network) => write!(f, "address:{network}"),
        }
    }
}

impl FromStr for BanTarget {
    type Err = BanError;

    fn from_str(text: &str) -> Result<Self, BanError> {
        let (kind, name) = text.split_once(':').ok_or(BanError::Form)?;
        if name.is_empty() || name.len() > TEXT_MAX {
            return Err(BanError::Length);
        }
        match kind {
            "user" => Ok(Self::User(name.to_owned())),
            "client" => Ok(Self::Client(name.to_owned())),
            "address" => Ok(Self::Address(name.parse()?)),
            _ => Err(BanError::Form),
        }
    }
}

impl TryFrom<String> for BanTarget {
    type Error = BanError;

    fn try_from(text: String) -> Result<Self, BanError> {
        text.parse()
    }
}

impl From<BanTarget> for String {
    fn from(banned: BanTarget) -> Self {
        banned.to_string()
    }
}

/// One ban.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ban {
    /// The banned user, client id or network.
    pub who: BanTarget,
    /// The expiry as Unix time in milliseconds, or `None` for a permanent ban.
    #[serde(default)]
    pub until_ms: Option<i64>,
    /// A free-text reason for administrators.
    #[serde(default)]
    pub reason: String,
}

/// The reason why a ban is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error, wire::Wire)]
pub enum BanError {
    /// The target is not of the form `KIND:NAME`.
    #[error("invalid ban target: expected user:NAME, client:NAME or address:ADDRESS[/BITS]")]
    Form,
    /// The address or prefix length is invalid.
    #[error(
        "invalid address: expected an IP address such as 10.1.2.3 or 2001:db8::1, or a network \
         such as 10.1.0.0/16"
    )]
    Address,
    /// The name is empty, or the name or reason is too long.
    #[error(
        "invalid ban: the name must have 1 to {TEXT_MAX} bytes and the reason at most {TEXT_MAX}"
    )]
    Length,
    /// The limit on the number of bans is reached.
    #[error("limit of {BANS_MAX} bans reached; delete unused bans")]
    TooMany,
    /// The stored row cannot be decoded.
    #[error("stored ban is corrupt: {0}")]
    Row(String),
}

impl Ban {
    /// Encodes the ban as a storage row.
    pub fn encode(&self) -> Vec<u8> {
        crate::user::row(self)
    }

    /// Decodes a storage row.
    ///
    /// # Errors
    ///
    /// Returns [`BanError::Row`] if the row is corrupt.
    pub fn decode(row: &[u8]) -> Result<Self, BanError> {
        serde_json::from_slice(row).map_err(|error| BanError::Row(error.to_string()))
    }

    /// Returns `true` if the ban is in effect at `unix_ms`.
    pub fn is_active(&self, unix_ms: i64) -> bool {
        self.until_ms.is_none_or(|until| unix_ms < until)
    }
}

/// The set of all bans. Cloning is cheap.
#[derive(Clone, Debug, Default)]
pub struct Bans {
    all: Arc<BTreeMap<BanTarget, Ban>>,
    /// The distinct prefix lengths of the banned networks.
    prefix_lens: Arc<[u8]>,
}

impl Bans {
    /// Iterates over the bans, ordered by target.
    pub fn iter(&self) -> impl Iterator<Item = &Ban> {
        self.all.values()
    }

    /// Returns `true` if there are no bans.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Adds or replaces a ban.
    ///
    /// # Errors
    ///
    /// Returns [`BanError::Length`] if the reason is too long, or [`BanError::TooMany`] at the ban
    /// limit.
    pub fn put(&mut self, ban: Ban) -> Result<(), BanError> {
        if ban.reason.len() > TEXT_MAX {
            return Err(BanError::Length);
        }
        if self.all.len() >= BANS_MAX && !self.all.contains_key(&ban.who) {
            return Err(BanError::TooMany);
        }
        Arc::make_mut(&mut self.all).insert(ban.who.clone(), ban);
        self.update_prefix_lens();
        Ok(())
    }

    /// Removes a ban. Returns `false` if it did not exist.
    pub fn remove(&mut self, who: &BanTarget) -> bool {
        let found = Arc::make_mut(&mut self.all).remove(who).is_some();
        self.update_prefix_lens();
        found
    }

    /// Removes up to `max` expired bans and returns their targets.
    pub fn remove_expired(&mut self, unix_ms: i64, max: usize) -> Vec<BanTarget> {
        let expired = self.all.values().filter(|ban| !ban.is_active(unix_ms)).take(max);
        let expired: Vec<BanTarget> = expired.map(|ban| ban.who.clone()).collect();
        if !expired.is_empty() {
            let all = Arc::make_mut(&mut self.all);
            for target in &expired {
                all.remove(target);
            }
            self.update_prefix_lens();
        }
        expired
    }

    fn update_prefix_lens(&mut self) {
        let bits = self.all.keys().filter_map(|who| match who {
            BanTarget::Address(network) => Some(network.prefix_len),
            BanTarget::User(_) | BanTarget::Client(_) => None,
        });
        let mut bits: Vec<u8> = bits.collect();
        bits.sort_unstable();
        bits.dedup();
        self.prefix_lens = bits.into();
    }

    fn has(&self, who: &BanTarget, unix_ms: i64) -> bool {
        self.all.get(who).is_some_and(|ban| ban.is_active(unix_ms))
    }

    /// Returns `true` if the user is banned at `unix_ms`.
    pub fn has_user(&self, user: &str, unix_ms: i64) -> bool {
        !self.is_empty() && self.has(&BanTarget::User(user.to_owned()), unix_ms)
    }

    /// Returns `true` if the client id is banned at `unix_ms`.
    pub fn has_client(&self, client: &[u8], unix_ms: i64) -> bool {
        if self.is_empty() {
            return false;
        }
        let Ok(client) = std::str::from_utf8(client) else { return false };
        self.has(&BanTarget::Client(client.to_owned()), unix_ms)
    }

    /// Returns `true` if the address is banned at `unix_ms`.
    pub fn has_address(&self, address: IpAddr, unix_ms: i64) -> bool {
        let network = |bits: &u8| BanTarget::Address(IpNet::of(address, *bits));
        self.prefix_lens.iter().any(|bits| self.has(&network(bits), unix_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bans(names: &[&str]) -> Bans {
        let mut bans = Bans::default();
        for name in names {
            let who = name.parse().expect(name);
            bans.put(Ban { who, until_ms: Some(10), reason: String::new() })
                .expect("below the limit");
        }
        bans
    }

    #[test]
    fn address_ban_matches_network_prefix() {
        let bans = bans(&["address:10.1.0.0/16", "address:::1", "address:2001:db8::/32"]);
        for (address, banned) in [
            ("10.1.2.3", true),
            ("10.2.0.1", false),
            ("::ffff:10.1.2.3", true),
            ("::1", true),
            ("::2", false),
            ("2001:db8:1::1", true),
            ("2001:db9::1", false),
            ("0.0.0.1", false),
        ] {
            assert_eq!(bans.has_address(address.parse().expect(address), 9), banned, "{address}");
        }
        assert!(!bans.has_address("10.1.2.3".parse().expect("valid"), 10), "the ban has expired");
        assert!(
            IpNet::of("1.2.3.4".parse().expect("valid"), 0)
                .contains("9.9.9.9".parse().expect("valid"))
        );
    }

    #[test]
    fn ban_target_round_trips_through_text() {
        for name in ["user:ada", "client:a:b/c", "address:10.1.0.0/16", "address:::1"] {
            assert_eq!(name.parse::<BanTarget>().expect(name).to_string(), name);
        }
        assert_eq!(
            "address:10.1.2.3/16".parse::<BanTarget>().expect("valid").to_string(),
            "address:10.1.0.0/16"
        );
        for wrong in ["ada", "user:", "role:x", "address:10.0.0.0/33", "address:here"] {
            assert!(wrong.parse::<BanTarget>().is_err(), "{wrong}");
        }
        let one =
            Ban { who: "user:ada".parse().expect("valid"), until_ms: None, reason: "x".into() };
        assert_eq!(Ban::decode(&one.encode()), Ok(one));
    }

    #[test]
    fn users_and_clients_are_banned_by_name() {
        let mut bans = bans(&["user:ada", "client:pump"]);
        assert!(bans.has_user("ada", 0) && !bans.has_user("pump", 0));
        assert!(bans.has_client(b"pump", 0) && !bans.has_client(b"ada", 0));
        assert!(bans.remove(&BanTarget::User("ada".to_owned())) && !bans.has_user("ada", 0));
    }

    #[test]
    fn ipv4_mapped_network_keeps_its_size() {
        for (mapped, plain) in
            [("::ffff:10.0.0.0/104", "10.0.0.0/8"), ("::ffff:10.1.2.3", "10.1.2.3")]
        {
            assert_eq!(mapped.parse::<IpNet>().expect(mapped).to_string(), plain);
        }
    }
}
