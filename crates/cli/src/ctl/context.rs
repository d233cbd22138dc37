//! `robust-ctl context`: servers and logins that are kept between calls.

use clap::Subcommand;
use serde_json::json;

use super::contexts::{Context, ContextStore, context_not_found};
use super::failure::CliError;
use super::options::Options;
use super::printer::Printer;
use super::table::{Column, text};

/// What can be done with contexts.
#[derive(Clone, Debug, Subcommand)]
pub(super) enum ContextCommand {
    /// List the contexts.
    List,
    /// Add a context, or give one another address. `login` adds one with a login.
    Add {
        /// What to call it.
        name: String,
        /// The server's address, such as https://broker:8088.
        address: String,
    },
    /// Ask this context's server from now on.
    Use {
        /// The context.
        name: String,
    },
    /// Forget a context and its login.
    Delete {
        /// The context.
        name: String,
    },
}

const COLUMNS: &[Column] =
    &[text("name"), text("url"), text("user"), text("logged_in"), text("current")];

/// Runs one of them; no server is asked.
pub(super) fn run(command: ContextCommand, options: &Options) -> Result<(), CliError> {
    let printer = Printer::new(options.output, false);
    let mut contexts = ContextStore::load()?;
    let done = match command {
        ContextCommand::List => {
            let current = contexts.current.as_ref();
            let items: Vec<_> = contexts
                .by_name
                .iter()
                .map(|(name, context)| {
                    json!({
                        "name": name,
                        "url": context.url,
                        "user": context.user,
                        "logged_in": context.token.is_some(),
                        "current": current == Some(name),
                    })
                })
                .collect();
            return printer.list(&items, COLUMNS);
        }
        ContextCommand::Add { name, address } => {
            let ca = options.ca.clone();
            let context = Context { url: address, user: None, token: None, token_id: None, ca };
            // The address is looked at before it is kept.
            options.client_of(Some(&context), None)?;
            let done = format!("the server of {name} is {}", context.url);
            contexts.by_name.insert(name.clone(), context);
            contexts.current.get_or_insert(name);
            done
        }
        ContextCommand::Use { name } => {
            contexts.select(Some(&name))?;
            let done = format!("{name} is asked from now on");
            contexts.current = Some(name);
            done
        }
        ContextCommand::Delete { name } => {
            contexts.by_name.remove(&name).ok_or_else(|| context_not_found(&name))?;
            contexts.current.take_if(|current| *current == name);
            format!("{name} is forgotten")
        }
    };
    contexts.save()?;
    printer.done(&done)
}
