//! Passwords and tokens: taken from a terminal, a pipe, a file or the environment, never from
//! arguments, which every user of a machine can read.

use std::fmt;
use std::io::{self, BufRead, IsTerminal};
use std::path::PathBuf;

use clap::Args;
use serde::{Deserialize, Serialize};

use super::failure::{CliError, ErrorClass};

/// Text that is not shown.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Secret(String);

impl fmt::Debug for Secret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("(secret)")
    }
}

impl Secret {
    /// Hides a text.
    pub(super) fn new(text: String) -> Self {
        Self(text)
    }

    /// The text, for where it has to go.
    pub(super) fn expose(&self) -> &str {
        &self.0
    }

    /// The value of an environment variable, if it is set and not empty.
    pub(super) fn from_environment(name: &str) -> Option<Self> {
        std::env::var(name).ok().filter(|value| !value.is_empty()).map(Self)
    }
}

/// Where a password comes from when nobody is to be asked.
#[derive(Clone, Debug, Default, Args)]
pub(super) struct PasswordSource {
    /// Read the password from standard input: its first line.
    #[arg(long, conflicts_with = "password_file")]
    password_stdin: bool,
    /// Read the password from a file: its first line.
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
}

impl PasswordSource {
    /// The password for `user`: as the options say, else ROBUST_PASSWORD, else asked for.
    pub(super) fn read_existing(&self, user: &str) -> Result<Secret, CliError> {
        match self.read_from_options()? {
            Some(password) => Ok(password),
            None => match Secret::from_environment("ROBUST_PASSWORD") {
                Some(password) => Ok(password),
                None => prompt(&format!("Password of {user}: ")),
            },
        }
    }

    /// A new password for `user`: as the options say, else asked for twice.
    pub(super) fn read_new(&self, user: &str) -> Result<Secret, CliError> {
        if let Some(password) = self.read_from_options()? {
            return Ok(password);
        }
        let password = prompt(&format!("New password of {user}: "))?;
        if prompt("Once more: ")? != password {
            return Err(CliError::usage("the two passwords are not the same"));
        }
        Ok(password)
    }

    fn read_from_options(&self) -> Result<Option<Secret>, CliError> {
        if self.password_stdin {
            return first_line(io::stdin().lock(), "standard input").map(Some);
        }
        let Some(path) = &self.password_file else { return Ok(None) };
        let name = path.display().to_string();
        let file = std::fs::File::open(path).map_err(|error| CliError::local(&name, error))?;
        first_line(io::BufReader::new(file), &name).map(Some)
    }
}

/// Longest password that is read.
const BYTES_MAX: u64 = 4096;

fn first_line(source: impl BufRead, name: &str) -> Result<Secret, CliError> {
    let mut line = String::new();
    io::Read::take(source, BYTES_MAX)
        .read_line(&mut line)
        .map_err(|error| CliError::local(name, error))?;
    let password = line.trim_end_matches(['\r', '\n']);
    if password.is_empty() {
        return Err(CliError::usage(format!("{name} holds no password in its first line")));
    }
    Ok(Secret(password.to_owned()))
}

fn prompt(question: &str) -> Result<Secret, CliError> {
    if !io::stdin().is_terminal() {
        return Err(CliError::new(
            ErrorClass::Usage,
            "a password is needed, and nobody can be asked",
        )
        .hint("pass it with --password-stdin or --password-file"));
    }
    let password = rpassword::prompt_password(question)
        .map_err(|error| CliError::local("the terminal", error))?;
    if password.is_empty() {
        return Err(CliError::usage("the password is empty"));
    }
    Ok(Secret(password))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_the_first_line_and_is_not_shown() {
        let secret = first_line("se cret \r\nmore".as_bytes(), "x").unwrap();
        assert_eq!(secret.expose(), "se cret ");
        assert_eq!(format!("{secret:?}"), "(secret)");
        assert_eq!(first_line("\n".as_bytes(), "x").unwrap_err().kind, ErrorClass::Usage);
    }
}
