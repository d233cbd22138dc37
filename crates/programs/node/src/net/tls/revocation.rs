//! Certificate revocation lists (RFC 5280 §5, ADR 108).
//!
//! The verifier of rustls decides whether a certificate is revoked. The index in this module selects
//! the open connections that it must verify again, because verifying all of them takes too long.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_parser::nom::Parser;
use x509_parser::prelude::{
    CertificateRevocationList, FromDer, X509Certificate, X509CertificateParser, X509Version,
};

/// The revocation lists of all files, while they are being loaded.
#[derive(Default)]
pub(super) struct RevocationLists {
    lists: Vec<RevocationList>,
    index: RevocationIndex,
}

struct RevocationList {
    der: CertificateRevocationListDer<'static>,
    issued_at: i64,
    number: Option<x509_parser::num_bigint::BigUint>,
}

/// The certificates that the lists name.
#[derive(Debug, Default)]
pub(super) struct RevocationIndex {
    hasher: RandomState,
    /// The hashes of an issuer's name with a serial number.
    serials: HashSet<u64>,
    /// The names of the revoked authorities in the CA file.
    authorities: HashSet<Vec<u8>>,
}

impl RevocationIndex {
    /// Returns `true` if a list names the certificate or its issuer, or if it cannot be parsed.
    pub(super) fn contains(&self, der: &[u8]) -> bool {
        parse(der).is_none_or(|certificate| {
            let issuer = certificate.issuer().as_raw();
            self.serials.contains(&self.hasher.hash_one((issuer, &certificate.serial)))
                || self.authorities.contains(issuer)
        })
    }
}

impl RevocationLists {
    /// Adds the lists of a PEM or DER file. Returns the earliest time at which one of them is due
    /// for an update, in seconds since the Unix epoch, or the reason why the file is invalid.
    pub(super) fn add(
        &mut self,
        file: &[u8],
        authorities: &[CertificateDer<'_>],
        provider: &CryptoProvider,
    ) -> Result<i64, String> {
        let pem_lists: Result<Vec<_>, _> =
            CertificateRevocationListDer::pem_slice_iter(file).collect();
        let mut encoded_lists = pem_lists.map_err(|error| format!("invalid PEM file: {error}"))?;
        // A file without a PEM section is read as DER.
        if encoded_lists.is_empty() {
            encoded_lists.push(file.to_vec().into());
        }

        let mut earliest_update = i64::MAX;
        for der in encoded_lists {
            let (_, list) = CertificateRevocationList::from_der(&der).map_err(
                |_| "no revocation list found; expected DER, or PEM with \"BEGIN X509 CRL\"",
            )?;
            check_list(&list, authorities, provider)?;

            let RevocationIndex { hasher, serials, .. } = &mut self.index;
            let issuer = list.issuer().as_raw();
            let entries = list.iter_revoked_certificates();
            serials.extend(entries.map(|entry| hasher.hash_one((issuer, entry.serial()))));

            if let Some(next_update) = list.next_update() {
                earliest_update = earliest_update.min(next_update.timestamp());
            }
            let issued_at = list.last_update().timestamp();
            let number = list.crl_number().cloned();
            self.lists.push(RevocationList { der, issued_at, number });
        }
        Ok(earliest_update)
    }

    /// Removes the revoked authorities and those below them, because rustls does not check whether
    /// a trust anchor is revoked.
    pub(super) fn remove_revoked(&mut self, authorities: &mut Vec<CertificateDer<'_>>) {
        let subject = |der: &[u8]| parse(der).map(|one| one.subject().as_raw().to_vec());
        // A root can have the same serial number as a certificate that it has issued.
        let is_root = |der: &[u8]| parse(der).is_some_and(|one| one.subject() == one.issuer());
        while let Some(at) =
            authorities.iter().position(|one| !is_root(one) && self.index.contains(one))
        {
            self.index.authorities.extend(subject(&authorities.remove(at)));
        }
    }

    /// Returns the lists and their index. The newest lists come first, because rustls reads only
    /// the first one that covers a certificate.
    pub(super) fn finish(
        mut self,
    ) -> (Vec<CertificateRevocationListDer<'static>>, RevocationIndex) {
        self.lists.sort_by_key(|list| Reverse((list.issued_at, list.number.clone())));
        (self.lists.into_iter().map(|list| list.der).collect(), self.index)
    }
}

/// Rejects a list with which rustls would refuse every client of its issuer. The signature of an
/// issuer that is not in the CA file is verified only in the handshake.
fn check_list(
    list: &CertificateRevocationList<'_>,
    authorities: &[CertificateDer<'_>],
    provider: &CryptoProvider,
) -> Result<(), String> {
    let name = list.issuer();
    if list.version() != Some(X509Version::V2) || list.extensions().is_empty() {
        return Err(format!(
            "the list of {name} is not a version 2 list with a CRL number; for `openssl ca`, set \
             `crlnumber`"
        ));
    }

    let has_signed = |issuer: X509Certificate<'_>| {
        let key = &issuer.public_key().subject_public_key.data;
        let signed = list.tbs_cert_list.as_ref();
        let signature = &list.signature_value.data;
        let mut algorithms = provider.signature_verification_algorithms.all.iter();
        algorithms.any(|algorithm| algorithm.verify_signature(key, signed, signature).is_ok())
    };
    let parsed = authorities.iter().filter_map(|der| parse(der));
    let mut issuers =
        parsed.filter(|authority| authority.subject().as_raw() == name.as_raw()).peekable();
    let is_issuer_known = issuers.peek().is_some();
    if is_issuer_known && !issuers.any(has_signed) {
        return Err(format!("the list of {name} is not signed by that CA in tls.client_ca_file"));
    }
    Ok(())
}

fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    let mut parser = X509CertificateParser::new().with_deep_parse_extensions(false);
    parser.parse(der).ok().map(|(_, certificate)| certificate)
}
