//! Extracts the subject names from an X.509 certificate.

use broker_api::Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};
use x509_parser::x509::AttributeTypeAndValue;

/// Returns the names in a DER-encoded certificate, or `None` if it cannot be parsed.
pub fn names(der: &[u8]) -> Option<Certificate> {
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    let text = |name: Option<&AttributeTypeAndValue<'_>>| {
        name.and_then(|name| name.as_str().ok()).map(str::to_owned)
    };
    let common_name = text(certificate.subject().iter_common_name().next());
    let organization = text(certificate.subject().iter_organization().next());

    let mut alternative_names = Vec::new();
    if let Some(extension) = certificate.subject_alternative_name().ok()? {
        for name in &extension.value.general_names {
            if let GeneralName::DNSName(name)
            | GeneralName::RFC822Name(name)
            | GeneralName::URI(name) = name
            {
                alternative_names.push((*name).to_owned());
            }
        }
    }
    Some(Certificate { common_name, organization, alternative_names })
}
