//! `robust-ctl user import`, which reads the CSV format of EMQX's user import.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use admin_api::{CreatedUsers, NewUser, NewUserResult, NewUsers};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use sha2::{Digest, Sha256};

use super::prelude::*;

/// The number of users in one request, and that number if the server must compute slow hashes.
const BATCH_USERS: usize = 1000;
const SLOW_BATCH_USERS: usize = 20;
/// The server's minimum length of a new password. A device cannot change a shorter one, so it is
/// imported as a hash.
const PASSWORD_MIN: usize = 8;

const ALGORITHMS: [&str; 10] = [
    "plain",
    "md5",
    "sha",
    "sha256",
    "sha512",
    "bcrypt",
    "pbkdf2-md5",
    "pbkdf2-sha",
    "pbkdf2-sha256",
    "pbkdf2-sha512",
];

/// Arguments of `user import`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ImportArgs {
    /// A CSV file with the column `user_id`, and optionally `password`, or `password_hash` and `salt`.
    /// Existing users are skipped.
    file: PathBuf,
    /// Generate a secret for each user without a password, and append it to this CSV file.
    #[arg(long, value_name = "FILE")]
    generate_secrets: Option<PathBuf>,
    /// A role of all users. Can be repeated.
    #[arg(long = "role", value_name = "ROLE")]
    roles: Vec<String>,
    /// The tenant of all users.
    #[arg(long, value_name = "TENANT")]
    tenant: Option<String>,
    /// The algorithm of the column `password_hash`. With `plain`, short passwords are accepted too.
    #[arg(long, value_name = "ALGORITHM", value_parser = ALGORITHMS)]
    hash: Option<String>,
    /// The place of the salt, for plain, md5 and the sha algorithms.
    #[arg(long, value_name = "POSITION", value_parser = ["prefix", "suffix", "disable"])]
    salt_position: Option<String>,
    /// The number of iterations of PBKDF2.
    #[arg(long, value_name = "N", default_value_t = 4096)]
    iterations: u32,
}

#[derive(Deserialize)]
struct Row {
    user_id: String,
    password: Option<String>,
    password_hash: Option<String>,
    salt: Option<String>,
}

impl ImportArgs {
    /// Reads the whole file, and then creates its users.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        let users = self.read()?;
        let save_error = |error: io::Error| CliError::local("failed to save the secrets", error);
        let secrets = self.generate_secrets.as_deref().map(open_secrets);
        let mut secrets = secrets.transpose().map_err(save_error)?;

        // A generated secret, which has this prefix, needs no slow hash.
        let mut passwords = users.iter().filter_map(|user| user.password.as_ref());
        let are_all_generated = passwords.all(|password| password.starts_with("rmq_"));
        let batch_size = if are_all_generated { BATCH_USERS } else { SLOW_BATCH_USERS };

        let mut attempted = 0;
        let mut failed = 0;
        for batch in users.chunks(batch_size) {
            let tenant = self.tenant.clone();
            let roles = self.roles.clone();
            let body = NewUsers { tenant, roles, users: batch.to_vec() };
            let response = cx.api.send(Method::POST, &Resource::new(["users"]), Some(&body))?;
            let created: CreatedUsers = serde_json::from_value(response)
                .map_err(|error| CliError::local("invalid response", error))?;
            if let Some(file) = &mut secrets {
                save_secrets(file, &created.users).map_err(save_error)?;
            }

            // The response omits the users that already exist, and includes those that failed.
            attempted += created.users.len();
            for NewUserResult { name, error, .. } in created.users {
                if let Some(error) = error {
                    failed += 1;
                    cx.printer.note(&format!("failed to create user {name}: {error}"))?;
                }
            }
        }

        let summary =
            format!("users created: {}, existing: {}", attempted - failed, users.len() - attempted);
        if failed > 0 {
            return Err(CliError::new(ErrorClass::Failed, format!("{summary}, failed: {failed}")));
        }
        cx.printer.done(&summary)
    }

    fn read(&self) -> CliResult<Vec<NewUser>> {
        let unreadable = |error: csv::Error| CliError::local(self.file.display(), error);
        let mut users = Vec::new();
        for row in csv::Reader::from_path(&self.file).map_err(unreadable)?.deserialize::<Row>() {
            users.push(self.new_user(row.map_err(unreadable)?)?);
        }
        Ok(users)
    }

    /// Converts a row of the file to a user of the admin API.
    fn new_user(&self, row: Row) -> CliResult<NewUser> {
        let Row { user_id: name, mut password, password_hash: hash_column, salt } = row;
        let invalid = |reason: &str| CliError::usage(format!("cannot import {name}: {reason}"));
        let salt = salt.unwrap_or_default();
        let is_plain = self.hash.as_deref() == Some("plain");

        let mut password_hash = None;
        match hash_column {
            // With `plain`, the column has the password itself.
            Some(salted) if is_plain => {
                let unsalted = self.without_salt(&salted, &salt).map_err(invalid)?;
                password.get_or_insert_with(|| unsalted.to_owned());
            }
            Some(hash) => password_hash = Some(self.convert(hash, &salt).map_err(invalid)?),
            None => {}
        }

        // The server rejects a short password, but accepts its hash.
        if is_plain
            && let Some(text) = &password
            && (1..PASSWORD_MIN).contains(&text.chars().count())
        {
            password_hash = Some(salted_hash(&name, text));
            password = None;
        }

        if password.is_none() && password_hash.is_none() && self.generate_secrets.is_none() {
            return Err(invalid("the user has no password; pass --generate-secrets FILE"));
        }
        Ok(NewUser { name, password, password_hash })
    }

    /// Returns the password in a value of the algorithm `plain`.
    fn without_salt<'a>(&self, salted: &'a str, salt: &str) -> Result<&'a str, &'static str> {
        let password = match self.salt_position.as_deref() {
            Some("prefix") => salted.strip_prefix(salt),
            Some("suffix") => salted.strip_suffix(salt),
            Some(_) | None => Some(salted),
        };
        password.ok_or("the salt is not at that position; pass --salt-position disable")
    }

    /// Converts a hash of EMQX to the form of the admin API.
    fn convert(&self, hash: String, salt: &str) -> Result<String, &'static str> {
        let algorithm = match self.hash.as_deref().ok_or("name the algorithm with --hash")? {
            "bcrypt" => return Ok(hash),
            "sha" => "sha1",
            "pbkdf2-sha" => "pbkdf2-sha1",
            other => other,
        };

        let (scheme, salt) = match self.salt_position.as_deref() {
            _ if algorithm.starts_with("pbkdf2") => {
                (format!("{algorithm}${}", self.iterations), salt)
            }
            Some("prefix") => (format!("salted-{algorithm}"), salt),
            Some("suffix") => (format!("suffixed-{algorithm}"), salt),
            // The remaining position is `disable`.
            Some(_) => (format!("salted-{algorithm}"), ""),
            None => return Err("this algorithm needs --salt-position"),
        };

        let hash = hex::decode(hash).map_err(|_| "the hash is not hexadecimal")?;
        Ok(format!("${scheme}${}${}", STANDARD.encode(salt), STANDARD.encode(hash)))
    }
}

/// Returns the hash of a password in the form of the admin API, with a salt from the user name.
fn salted_hash(name: &str, password: &str) -> String {
    let salt = &Sha256::digest(name)[..16];
    let hash = Sha256::digest([salt, password.as_bytes()].concat());
    format!("$salted-sha256${}${}", STANDARD.encode(salt), STANDARD.encode(&hash[..]))
}

/// Opens a file that only its owner can read. It keeps the secrets of an earlier import.
fn open_secrets(path: &Path) -> io::Result<csv::Writer<File>> {
    let file = OpenOptions::new().create(true).append(true).mode(0o600).open(path)?;
    let is_empty = file.metadata()?.len() == 0;
    let mut writer = csv::Writer::from_writer(file);
    if is_empty {
        writer.write_record(["user_id", "password"])?;
    }
    Ok(writer)
}

fn save_secrets(file: &mut csv::Writer<File>, users: &[NewUserResult]) -> io::Result<()> {
    for user in users {
        if let Some(secret) = &user.secret {
            file.write_record([&user.name, secret])?;
        }
    }
    file.flush()
}
