//! Certificates for development: an authority of one's own, and a server and a client that it signs.
//!
//! Absent: anything for production, where an authority has a safer place than a folder.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::{Args, Subcommand};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};

/// How long the certificates are good.
const VALIDITY: Duration = Duration::from_secs(365 * 86_400);

/// Clocks of other machines may be behind by so much.
const CLOCK_SKEW: Duration = Duration::from_secs(3_600);

/// Names by which a machine calls itself.
const LOOPBACK_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// What is done with certificates.
#[derive(Debug, Subcommand)]
pub enum CertCommand {
    /// Make an authority for development, with certificates for a server and a client.
    ///
    /// A folder that has an authority keeps it, and gets new certificates: clients that trust it go
    /// on, and a running server takes them by itself.
    Dev(DevArgs),
}

/// For whom certificates are made, and where they go.
#[derive(Debug, Args)]
pub struct DevArgs {
    /// Names and addresses of the server, besides localhost.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    names: Vec<String>,
    /// The common name in the client's certificate.
    #[arg(long, value_name = "NAME", default_value = "dev")]
    client: String,
    /// The folder for the files.
    #[arg(long, value_name = "DIR", default_value = "certificates")]
    out: PathBuf,
}

/// Why there are no certificates: one line.
#[derive(Debug, thiserror::Error)]
pub enum CertError {
    /// A file or folder.
    #[error("{path}: {error}")]
    File {
        /// Which one.
        path: PathBuf,
        /// What the system said.
        #[source]
        error: io::Error,
    },
    /// A name, or an authority that is there already.
    #[error("{item}: {error}")]
    Invalid {
        /// Which one.
        item: String,
        /// What is wrong with it.
        #[source]
        error: rcgen::Error,
    },
}

fn invalid(item: impl Into<String>) -> impl FnOnce(rcgen::Error) -> CertError {
    move |error| CertError::Invalid { item: item.into(), error }
}

fn file(path: &Path) -> impl FnOnce(io::Error) -> CertError {
    move |error| CertError::File { path: path.to_owned(), error }
}

/// Does what is asked; returns what the user is told.
///
/// # Errors
///
/// [`Unmade`].
pub fn run(verb: &CertCommand) -> Result<String, CertError> {
    let CertCommand::Dev(DevArgs { names, client, out }) = verb;
    fs::create_dir_all(out).map_err(file(out))?;
    let folder = fs::canonicalize(out).map_err(file(out))?;
    let (authority, ca_existed) = load_or_create_ca(&folder)?;

    let names: Vec<String> =
        LOOPBACK_NAMES.iter().map(|name| (*name).to_owned()).chain(names.iter().cloned()).collect();
    let purpose = ExtendedKeyUsagePurpose::ServerAuth;
    sign(&folder, "server", parameters(&names, &names[0])?, purpose, &authority)?;
    let purpose = ExtendedKeyUsagePurpose::ClientAuth;
    sign(&folder, "client", parameters(&[], client)?, purpose, &authority)?;
    Ok(report(&folder, ca_existed))
}

/// The authority of a folder, made if there is none; whether there was one.
fn load_or_create_ca(folder: &Path) -> Result<(Issuer<'static, KeyPair>, bool), CertError> {
    let (certificate, key) = (folder.join("ca.pem"), folder.join("ca.key"));
    if certificate.exists() && key.exists() {
        let damaged = || invalid(format!("the authority in {}", folder.display()));
        let pair = fs::read_to_string(&key).map_err(file(&key))?;
        let pair = KeyPair::from_pem(&pair).map_err(damaged())?;
        let text = fs::read_to_string(&certificate).map_err(file(&certificate))?;
        return Ok((Issuer::from_ca_cert_pem(&text, pair).map_err(damaged())?, true));
    }
    let mut params = parameters(&[], "RobustMQ development authority")?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let pair = KeyPair::generate().map_err(invalid("a key"))?;
    let signed = params.self_signed(&pair).map_err(invalid("the authority"))?;
    write(&key, &pair.serialize_pem(), 0o600)?;
    write(&certificate, &signed.pem(), 0o644)?;
    Ok((Issuer::new(params, pair), false))
}

fn parameters(names: &[String], common: &str) -> Result<CertificateParams, CertError> {
    let mut params = CertificateParams::new(names).map_err(invalid(names.join(", ")))?;
    params.distinguished_name.push(DnType::CommonName, common);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    params.not_before = date_time_ymd(1970, 1, 1) + now.saturating_sub(CLOCK_SKEW);
    params.not_after = date_time_ymd(1970, 1, 1) + now + VALIDITY;
    Ok(params)
}

/// Makes a key, signs it, and writes both.
fn sign(
    folder: &Path,
    name: &str,
    mut params: CertificateParams,
    purpose: ExtendedKeyUsagePurpose,
    authority: &Issuer<'_, KeyPair>,
) -> Result<(), CertError> {
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![purpose];
    let pair = KeyPair::generate().map_err(invalid("a key"))?;
    let signed = params.signed_by(&pair, authority).map_err(invalid(name))?;
    write(&folder.join(format!("{name}.key")), &pair.serialize_pem(), 0o600)?;
    write(&folder.join(format!("{name}.pem")), &signed.pem(), 0o644)
}

/// Puts a whole file in the place of an older one.
fn write(path: &Path, text: &str, mode: u32) -> Result<(), CertError> {
    let mut unfinished = path.as_os_str().to_owned();
    unfinished.push(".new");
    let unfinished = PathBuf::from(unfinished);
    let written = || {
        // One that was left there might be open to others.
        match fs::remove_file(&unfinished) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let mut file =
            OpenOptions::new().write(true).create_new(true).mode(mode).open(&unfinished)?;
        file.write_all(text.as_bytes())?;
        fs::rename(&unfinished, path)
    };
    written().map_err(file(path))
}

fn report(folder: &Path, ca_existed: bool) -> String {
    let path = |name: &str| folder.join(name).display().to_string();
    let (certificate, key, ca) = (path("server.pem"), path("server.key"), path("ca.pem"));
    let (client, client_key) = (path("client.pem"), path("client.key"));
    let authority = if ca_existed { "the authority that was there" } else { "a new authority" };
    format!(
        "\
# Signed by {authority}, for development only. In the configuration of the server:

[tls]
certificates = [{certificate:?}]
keys = [{key:?}]
client_authority = {ca:?}
client_certificates = \"optional\"

# and where TLS is to be spoken, `tls_listen` in the section of the protocol:

[mqtt]
tls_listen = [\"127.0.0.1:8883\"]

# Clients trust {ca}
# and may show {client}
# with         {client_key}
"
    )
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_second_run_keeps_the_authority_and_renews_the_rest() {
        let out = std::env::temp_dir().join(format!("robust-cert-{}", std::process::id()));
        let read = |name: &str| fs::read_to_string(out.join(name)).unwrap();
        let make = |names: &[&str]| {
            let names = names.iter().map(|name| (*name).to_owned()).collect();
            run(&CertCommand::Dev(DevArgs { names, client: "me".to_owned(), out: out.clone() }))
        };
        let first = make(&["broker.example", "10.0.0.7"]).unwrap();
        assert!(first.contains("a new authority"), "{first}");
        let (ca, server) = (read("ca.pem"), read("server.pem"));
        let second = make(&[]).unwrap();
        assert!(second.contains("the authority that was there"), "{second}");
        assert_eq!(read("ca.pem"), ca);
        assert_ne!(read("server.pem"), server);
        for name in ["ca.key", "server.key", "client.key"] {
            let mode = fs::metadata(out.join(name)).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "{name}");
        }
        let error = make(&["not a näme"]).unwrap_err().to_string();
        assert!(error.contains("not a näme"), "{error}");
        fs::remove_dir_all(&out).unwrap();
    }
}
