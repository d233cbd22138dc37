//! The types with which the commands declare arguments, send requests and report errors.

pub(super) use clap::{Args, Subcommand};
pub(super) use serde_json::{Value, json};
pub(super) use ureq::http::Method;

pub(super) use crate::ctl::command_context::{CommandContext, ListArgs};
pub(super) use crate::ctl::error::{CliError, CliResult, ErrorClass};
pub(super) use crate::ctl::http::Resource;
