//! `robust-ctl tenant`: whose data is apart from all others.

use clap::Subcommand;
use ureq::http::Method;

use super::call::{CommandContext, ListArgs};
use super::client::Resource;
use super::failure::CliError;
use super::table::{Column, text};

/// What can be done with tenants. `robust-ctl user set --tenant` puts users into them.
#[derive(Clone, Debug, Subcommand)]
pub(super) enum TenantCommand {
    /// List the tenants besides the first, which has no name.
    List(ListArgs),
    /// Make a tenant, if it is not there.
    Create {
        /// Its name: 1 to 64 of a-z, 0-9, '-' and '_'.
        name: String,
    },
    /// Delete a tenant that no user belongs to, with all its data.
    Delete {
        /// The tenant.
        name: String,
    },
}

const TENANTS: &[Column] = &[text("name")];

impl TenantCommand {
    /// Does it.
    pub(super) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        let at = |name: &str| Resource::new(["tenants", name]);
        match self {
            Self::List(part) => cx.list(&Resource::new(["tenants"]), part, TENANTS),
            Self::Create { name } => {
                cx.change(Method::PUT, &at(name), None::<&()>, &format!("there is a tenant {name}"))
            }
            Self::Delete { name } => cx.delete(&at(name), &format!("tenant {name}")),
        }
    }
}
