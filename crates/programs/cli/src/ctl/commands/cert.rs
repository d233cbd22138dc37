//! `robust-ctl cert`: generates a CA, a server certificate and a client certificate for
//! development.
//!
//! The CA key is stored unencrypted, so these certificates are not suitable for production.

use std::fmt::Display;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};

use super::prelude::*;

/// Validity period of the certificates.
const VALIDITY: Duration = Duration::from_secs(365 * 86_400);

/// Certificates are backdated by this much to tolerate clock skew.
const CLOCK_SKEW: Duration = Duration::from_secs(3_600);

/// Names that every server certificate contains.
const LOOPBACK_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Subcommands of `cert`.
#[derive(Debug, Subcommand)]
pub(crate) enum CertCommand {
    /// Generate a development CA with a server and a client certificate.
    ///
    /// If the directory already has a CA, it is reused and only the certificates are renewed.
    /// Existing clients keep trusting the server, which reloads the certificates automatically.
    Dev(DevArgs),
}

/// Arguments of `cert dev`.
#[derive(Debug, Args)]
pub(crate) struct DevArgs {
    /// Host names and IP addresses of the server, in addition to localhost.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    names: Vec<String>,
    /// Common name of the client certificate.
    #[arg(long, value_name = "NAME", default_value = "dev")]
    client: String,
    /// Output directory.
    #[arg(long, value_name = "DIR", default_value = "certificates")]
    out: PathBuf,
}

fn failed<E: Display>(item: impl Display) -> impl FnOnce(E) -> CliError {
    move |error| CliError::local(format!("failed to generate certificates: {item}"), error)
}

fn file_failed(path: &Path) -> impl FnOnce(io::Error) -> CliError {
    failed(path.display())
}

/// Generates the certificates and returns setup instructions.
///
/// # Errors
///
/// Fails if a name or the existing CA is invalid, or if a file cannot be written.
pub(crate) fn run(verb: &CertCommand) -> CliResult<String> {
    let CertCommand::Dev(DevArgs { names, client, out }) = verb;
    fs::create_dir_all(out).map_err(file_failed(out))?;
    let directory = fs::canonicalize(out).map_err(file_failed(out))?;
    let (authority, ca_existed) = load_or_create_ca(&directory)?;

    let names: Vec<String> =
        LOOPBACK_NAMES.iter().map(|name| (*name).to_owned()).chain(names.iter().cloned()).collect();
    let purpose = ExtendedKeyUsagePurpose::ServerAuth;
    sign(&directory, "server", parameters(&names, &names[0])?, purpose, &authority)?;
    let purpose = ExtendedKeyUsagePurpose::ClientAuth;
    sign(&directory, "client", parameters(&[], client)?, purpose, &authority)?;
    Ok(report(&directory, ca_existed))
}

/// Loads the CA in a directory or creates one. The flag is `true` if the CA already existed.
fn load_or_create_ca(directory: &Path) -> CliResult<(Issuer<'static, KeyPair>, bool)> {
    let certificate_path = directory.join("ca.pem");
    let key_path = directory.join("ca.key");
    if certificate_path.exists() && key_path.exists() {
        let damaged = || failed::<rcgen::Error>(format!("the CA in {}", directory.display()));
        let key_pem = fs::read_to_string(&key_path).map_err(file_failed(&key_path))?;
        let pair = KeyPair::from_pem(&key_pem).map_err(damaged())?;
        let text = fs::read_to_string(&certificate_path).map_err(file_failed(&certificate_path))?;
        return Ok((Issuer::from_ca_cert_pem(&text, pair).map_err(damaged())?, true));
    }

    let mut params = parameters(&[], "RobustMQ development CA")?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let pair = KeyPair::generate().map_err(failed("key generation"))?;
    let signed = params.self_signed(&pair).map_err(failed("the CA certificate"))?;
    write(&key_path, &pair.serialize_pem(), 0o600)?;
    write(&certificate_path, &signed.pem(), 0o644)?;
    Ok((Issuer::new(params, pair), false))
}

fn parameters(names: &[String], common: &str) -> CliResult<CertificateParams> {
    let mut params = CertificateParams::new(names).map_err(failed(names.join(", ")))?;
    params.distinguished_name.push(DnType::CommonName, common);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    params.not_before = date_time_ymd(1970, 1, 1) + now.saturating_sub(CLOCK_SKEW);
    params.not_after = date_time_ymd(1970, 1, 1) + now + VALIDITY;
    Ok(params)
}

/// Generates a key and a signed certificate, and writes both.
fn sign(
    directory: &Path,
    name: &str,
    mut params: CertificateParams,
    purpose: ExtendedKeyUsagePurpose,
    authority: &Issuer<'_, KeyPair>,
) -> CliResult {
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![purpose];
    let pair = KeyPair::generate().map_err(failed("key generation"))?;
    let signed = params.signed_by(&pair, authority).map_err(failed(name))?;
    write(&directory.join(format!("{name}.key")), &pair.serialize_pem(), 0o600)?;
    write(&directory.join(format!("{name}.pem")), &signed.pem(), 0o644)
}

/// Replaces a file atomically.
fn write(path: &Path, text: &str, mode: u32) -> CliResult {
    let mut unfinished = path.as_os_str().to_owned();
    unfinished.push(".new");
    let unfinished = PathBuf::from(unfinished);

    let replace = || {
        // Remove a leftover temporary file, which could have looser permissions.
        match fs::remove_file(&unfinished) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let mut file =
            OpenOptions::new().write(true).create_new(true).mode(mode).open(&unfinished)?;
        file.write_all(text.as_bytes())?;
        fs::rename(&unfinished, path)
    };
    replace().map_err(file_failed(path))
}

/// Returns the configuration snippet that uses the certificates in `directory`.
fn report(directory: &Path, ca_existed: bool) -> String {
    let path = |name: &str| directory.join(name).display().to_string();
    let certificate = path("server.pem");
    let key = path("server.key");
    let ca = path("ca.pem");
    let client = path("client.pem");
    let client_key = path("client.key");
    let authority = if ca_existed { "the existing CA" } else { "a new CA" };

    format!(
        "\
# Signed by {authority}, for development only. Add this to the server configuration:

[tls]
certificates = [{certificate:?}]
keys = [{key:?}]
client_ca_file = {ca:?}
client_certificates = \"optional\"

# Then set `tls_listen` in the section of each protocol that should accept TLS:

[mqtt]
tls_listen = [\"127.0.0.1:8883\"]

# CA certificate for clients:  {ca}
# Optional client certificate: {client}
# Its private key:             {client_key}
"
    )
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn second_run_keeps_ca_and_renews_certificates() {
        let out = std::env::temp_dir().join(format!("robust-cert-{}", std::process::id()));
        let read = |name: &str| fs::read_to_string(out.join(name)).unwrap();
        let make = |names: &[&str]| {
            let names = names.iter().map(|name| (*name).to_owned()).collect();
            run(&CertCommand::Dev(DevArgs { names, client: "me".to_owned(), out: out.clone() }))
        };
        let first = make(&["broker.example", "10.0.0.7"]).unwrap();
        assert!(first.contains("a new CA"), "{first}");
        let ca = read("ca.pem");
        let server = read("server.pem");
        let second = make(&[]).unwrap();
        assert!(second.contains("the existing CA"), "{second}");
        assert_eq!(read("ca.pem"), ca);
        assert_ne!(read("server.pem"), server);
        for name in ["ca.key", "server.key", "client.key"] {
            let mode = fs::metadata(out.join(name)).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "{name}");
        }
        let error = make(&["not a näme"]).unwrap_err().to_text();
        assert!(error.contains("not a näme"), "{error}");
        fs::remove_dir_all(&out).unwrap();
    }
}
