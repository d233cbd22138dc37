//! Reads passwords and tokens from a terminal, a pipe, a file or the environment. They are never
//! taken from arguments, which all users of a machine can see.

use std::fmt;
use std::io::{self, BufRead, IsTerminal};
use std::path::PathBuf;

use clap::Args;
use serde::{Deserialize, Serialize};

use super::error::{CliError, CliResult, ErrorClass};

/// A string that `Debug` does not reveal.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Secret(String);

impl fmt::Debug for Secret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("(secret)")
    }
}

impl Secret {
    /// Wraps a secret.
    pub(crate) fn new(text: String) -> Self {
        Self(text)
    }

    /// Returns the secret in plain text.
    pub(crate) fn expose(&self) -> &str {
        &self.0
    }

    /// Reads an environment variable. Returns `None` if it is unset or empty.
    pub(crate) fn from_environment(name: &str) -> Option<Self> {
        std::env::var(name).ok().filter(|value| !value.is_empty()).map(Self)
    }
}

/// Non-interactive sources of a password.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct PasswordSource {
    /// Read the password from the first line of standard input.
    #[arg(long, conflicts_with = "password_file")]
    password_stdin: bool,
    /// Read the password from the first line of a file.
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
}

impl PasswordSource {
    /// Reads the password of `user` from the options, from `ROBUST_PASSWORD`, or from a prompt.
    pub(crate) fn read_existing(&self, user: &str) -> CliResult<Secret> {
        match self.read_from_options()? {
            Some(password) => Ok(password),
            None => match Secret::from_environment("ROBUST_PASSWORD") {
                Some(password) => Ok(password),
                None => prompt(&format!("Password for {user}: ")),
            },
        }
    }

    /// Reads a new password for `user` from the options, or prompts for it twice.
    pub(crate) fn read_new(&self, user: &str) -> CliResult<Secret> {
        if let Some(password) = self.read_from_options()? {
            return Ok(password);
        }
        let password = prompt(&format!("New password for {user}: "))?;
        if prompt("Repeat the password: ")? != password {
            return Err(CliError::usage("the passwords do not match"));
        }
        Ok(password)
    }

    /// Reads the password from standard input or a file. Returns `None` if neither option is set.
    pub(crate) fn read_from_options(&self) -> CliResult<Option<Secret>> {
        if self.password_stdin {
            return first_line(io::stdin().lock(), "standard input").map(Some);
        }
        let Some(path) = &self.password_file else { return Ok(None) };
        let name = path.display().to_string();
        let file = std::fs::File::open(path).map_err(|error| CliError::local(&name, error))?;
        first_line(io::BufReader::new(file), &name).map(Some)
    }
}

/// Maximum length of a password in bytes.
const BYTES_MAX: u64 = 4096;

fn first_line(source: impl BufRead, name: &str) -> CliResult<Secret> {
    let mut line = String::new();
    io::Read::take(source, BYTES_MAX)
        .read_line(&mut line)
        .map_err(|error| CliError::local(name, error))?;
    let password = line.trim_end_matches(['\r', '\n']);
    if password.is_empty() {
        return Err(CliError::usage(format!(
            "the first line of {name} is empty; expected a password"
        )));
    }
    Ok(Secret(password.to_owned()))
}

fn prompt(question: &str) -> CliResult<Secret> {
    if !io::stdin().is_terminal() {
        return Err(CliError::new(
            ErrorClass::Usage,
            "cannot prompt for a password: stdin is not a terminal",
        )
        .hint("pass it with --password-stdin or --password-file"));
    }

    let password = rpassword::prompt_password(question)
        .map_err(|error| CliError::local("failed to read the password", error))?;
    if password.is_empty() {
        return Err(CliError::usage("the password is empty"));
    }
    Ok(Secret(password))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_is_first_line_and_hidden_from_debug() {
        let secret = first_line("se cret \r\nmore".as_bytes(), "x").unwrap();
        assert_eq!(secret.expose(), "se cret ");
        assert_eq!(format!("{secret:?}"), "(secret)");
        assert_eq!(first_line("\n".as_bytes(), "x").unwrap_err().kind, ErrorClass::Usage);
    }
}
