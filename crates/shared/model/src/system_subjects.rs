//! The subjects to which only the server publishes (ADR 143). All functions take the canonical form.
//!
//! ```text
//! $SYS/alarms                                                       a change of an alarm
//! $SYS/audit                                                        an audit event
//! $SYS/brokers/NODE/clients/CLIENT/EVENT                            a client event
//! $SYS/sites/SITE/state                                             the new state of a site
//! $sparkplug/certificates/spBv1.0/GROUP/NBIRTH/EDGE_NODE            the last birth of an edge node
//! $sparkplug/certificates/spBv1.0/GROUP/DBIRTH/EDGE_NODE/DEVICE     the last birth of a device
//! ```

use crate::filter::Filter;

/// The prefix that turns the subject of a Sparkplug birth into that of its certificate.
pub const CERTIFICATES: &str = "$sparkplug/certificates/";

/// The subject of the audit events.
pub const AUDIT: &str = "$SYS/audit";

/// The only stream that stores [`AUDIT`].
pub const AUDIT_STREAM: &str = "__audit";

/// The subject of the changes of alarms.
pub const ALARMS: &str = "$SYS/alarms";

/// The only stream that stores [`ALARMS`].
pub const ALARM_STREAM: &str = "__alarms";

/// A subject of the default tenant that can be read only with an `admin` grant. No wildcard matches it.
#[derive(Clone, Copy, Debug)]
pub struct AdminSubject {
    /// The subject.
    pub subject: &'static str,
    /// The only stream that stores it.
    pub stream: &'static str,
    /// The area of the grant.
    pub area: &'static str,
}

impl AdminSubject {
    /// All such subjects.
    pub const ALL: [Self; 2] = [
        Self { subject: AUDIT, stream: AUDIT_STREAM, area: "audit" },
        Self { subject: ALARMS, stream: ALARM_STREAM, area: "alarms" },
    ];

    /// Returns the admin subject that a filter names.
    pub fn of_filter(filter: &Filter) -> Option<Self> {
        if !filter.is_literal() {
            return None;
        }
        Self::ALL.into_iter().find(|admin| filter.matches_canonical(admin.subject.as_bytes()))
    }

    /// Returns the admin subject that the stream with this name stores.
    #[inline]
    pub fn of_stream(name: &[u8]) -> Option<Self> {
        if !name.starts_with(b"__") {
            return None;
        }
        Self::ALL.into_iter().find(|admin| admin.stream.as_bytes() == name)
    }
}

/// Returns `true` for the subject of an [`AdminSubject`].
#[inline]
pub fn is_admin_subject(subject: &[u8]) -> bool {
    subject == AUDIT.as_bytes() || subject == ALARMS.as_bytes()
}

/// Returns `true` if a filter names an [`AdminSubject`].
pub fn is_admin_filter(filter: &Filter) -> bool {
    AdminSubject::of_filter(filter).is_some()
}

/// Returns `true` if no client can publish to a subject, in any protocol.
#[inline]
pub fn is_reserved(subject: &[u8]) -> bool {
    subject.first() == Some(&b'$')
        && (is_server_event(subject) || birth_of(subject).is_some() || is_admin_subject(subject))
}

/// Returns `true` for a subject below `$SYS/brokers/NODE/clients` or `$SYS/sites`.
#[inline]
pub fn is_server_event(subject: &[u8]) -> bool {
    let Some(rest) = subject.strip_prefix(b"$SYS/") else { return false };
    let of_node = rest.strip_prefix(b"brokers/");
    rest.starts_with(b"sites/")
        || of_node.is_some_and(|rest| rest.split(|byte| *byte == b'/').nth(1) == Some(b"clients"))
}

/// Returns `true` for the subject of an NBIRTH or a DBIRTH message (Sparkplug 3.0 §4.2).
pub fn is_birth(subject: &[u8]) -> bool {
    let Some(rest) = subject.strip_prefix(b"spBv1.0/") else { return false };
    let mut levels = rest.split(|byte| *byte == b'/');
    matches!((levels.nth(1), levels.count()), (Some(b"NBIRTH"), 1) | (Some(b"DBIRTH"), 2))
}

/// Returns the subject of the birth that a certificate is a copy of, or `None` for another subject.
#[inline]
pub fn birth_of(certificate: &[u8]) -> Option<&[u8]> {
    certificate.strip_prefix(CERTIFICATES.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_events_and_certificates_are_reserved() {
        assert!(is_reserved(b"$SYS/brokers/1/clients/c/connected"));
        assert!(AdminSubject::ALL.iter().all(|admin| is_reserved(admin.subject.as_bytes())));
        assert!(is_reserved(b"$SYS/sites/s1/state"));
        assert!(is_reserved(b"$sparkplug/certificates/spBv1.0/g/NBIRTH/n"));
        for subject in ["$SYS/brokers/1/uptime", "$SYS/broker/clients/total", "$sparkplug/x", ""] {
            assert!(!is_reserved(subject.as_bytes()), "{subject}");
        }
    }

    #[test]
    fn birth_needs_the_levels_of_its_type() {
        assert!(is_birth(b"spBv1.0/g/NBIRTH/n") && is_birth(b"spBv1.0/g/DBIRTH/n/d"));
        for subject in
            ["spBv1.0/g/NBIRTH/n/d", "spBv1.0/g/DBIRTH/n", "spBv1.0/g/NDATA/n", "spBv1.0"]
        {
            assert!(!is_birth(subject.as_bytes()), "{subject}");
        }
    }
}
