//! `robust-server init`: creates the first user, with all permissions.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use broker::put_first_user;
use clap::Args;
use rustix::process::geteuid;
use security::{ADMIN, User};

use super::{ConfigArgs, one_line, print, print_error};
use config::{EngineKind, ProtocolSection, ValueSource};
use node::auth;
use node::registry::engines;

/// The file in the data directory that holds the generated password.
const FILE: &str = "initial-admin";
/// The configuration that the service of the Debian package reads.
const SERVICE_CONFIG: &str = "/etc/robust/robust.toml";
/// Maximum length of a password in bytes.
const PASSWORD_MAX: u64 = 1024;

#[derive(Debug, Args)]
pub(super) struct InitArgs {
    #[command(flatten)]
    config: ConfigArgs,
    #[command(flatten)]
    password: PasswordSource,
    /// Succeed without changes if a user already exists, the storage engine is `memory` or the
    /// server is a cluster node.
    #[arg(long)]
    if_needed: bool,
}

/// The source of the password. Without one, a password is generated.
#[derive(Debug, Args)]
pub(super) struct PasswordSource {
    /// Read the password from standard input instead of generating one.
    #[arg(long, conflicts_with = "password_file")]
    password_stdin: bool,
    /// Read the password from the first line of a file.
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
}

/// Stores the administrator in the data directory, with a generated password unless one is given.
/// With `--if-needed`, an existing user or an unsuitable configuration is not an error.
pub(super) fn run(args: InitArgs, sections: &[ProtocolSection]) -> Result<(), String> {
    let (loaded, _) = args.config.load(sections).map_err(one_line)?;
    for warning in &loaded.warnings {
        print_error(warning);
    }

    let has_default_directory = loaded.source("data_dir") == ValueSource::Default;
    if has_default_directory && Path::new(SERVICE_CONFIG).exists() {
        print_error(&format!(
            "this user is for a server that runs in the current directory; for the installed \
             service, stop it and run `robust-server init --config {SERVICE_CONFIG}`"
        ));
    }

    let config = &loaded.config;
    let obstacle = if config.cluster.is_enabled() {
        Some(
            "this is a cluster node, so no user was created; run `robust-ctl setup` after `robust-ctl cluster init`",
        )
    } else if config.storage.engine == EngineKind::Memory {
        Some("storage.engine is \"memory\", which does not persist users; no user was created")
    } else {
        None
    };
    if let Some(message) = obstacle {
        return if args.if_needed {
            print(&format!("{message}\n"))
        } else {
            Err(message.to_owned())
        };
    }

    let given = args.password.read()?;
    let password = match &given {
        Some(given) => given.clone(),
        None => auth::generate_secret().map_err(one_line)?,
    };
    let credentials = auth::credentials_of(&password).map_err(one_line)?;
    let user = User { roles: vec![ADMIN.to_owned()], credentials, ..User::new(ADMIN) };

    become_owner(&config.data_dir)?;
    let engine = engines::open(config, None).map_err(one_line)?;
    let is_created = put_first_user(&*engine, &user).map_err(one_line);
    engine.close();
    if !is_created? {
        let data_dir = config.data_dir.display();
        let message =
            format!("data directory {data_dir}: a user already exists; nothing was changed");
        return if args.if_needed { print(&(message + "\n")) } else { Err(message) };
    }

    if given.is_some() {
        return print("created user admin with all permissions\n");
    }
    report_generated_password(&config.data_dir.join(FILE), &password)
}

/// Saves the password in `file` and prints it.
fn report_generated_password(file: &Path, password: &str) -> Result<(), String> {
    // The user exists now, so the password is printed even if the file cannot be written.
    let written = write_password_file(file, password);
    let note = if written.is_ok() { format!("also in {}", file.display()) } else { String::new() };
    print(&format!("user      {ADMIN}\npassword  {password}\n{note}\n"))?;
    written.map_err(|error| {
        format!("failed to write {}: {error}; save the password shown above", file.display())
    })
}

impl PasswordSource {
    pub(super) fn read(&self) -> Result<Option<String>, String> {
        let mut text = String::new();
        let mut read =
            |source: &mut dyn Read| source.take(PASSWORD_MAX + 2).read_to_string(&mut text);
        let done = match &self.password_file {
            Some(file) => File::open(file).and_then(|mut file| read(&mut file)),
            None if self.password_stdin => read(&mut io::stdin().lock()),
            None => return Ok(None),
        };
        done.map_err(|error| format!("failed to read the password: {error}"))?;
        Ok(Some(text.lines().next().unwrap_or_default().to_owned()))
    }
}

/// Switches from root to the owner of the data directory, because the service runs as that user and
/// could not open files that root creates. Threads that start afterwards inherit the identity.
pub(super) fn become_owner(data_dir: &Path) -> Result<(), String> {
    let Ok(owner) = fs::metadata(data_dir) else { return Ok(()) };
    if !geteuid().is_root() || owner.uid() == 0 {
        return Ok(());
    }
    platform::switch_user(owner.uid(), owner.gid()).map_err(|error| {
        format!("data directory {}: failed to switch to its owner: {error}", data_dir.display())
    })
}

/// Writes the password to a file that only its owner can read.
fn write_password_file(file: &Path, password: &str) -> io::Result<()> {
    match fs::remove_file(file) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(file)?;
    writeln!(file, "{password}")?;
    file.sync_all()
}
