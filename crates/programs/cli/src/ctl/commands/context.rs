//! `robust-ctl context`: manages saved servers and logins.

use super::prelude::*;
use crate::ctl::context_store::{Context, ContextStore, context_not_found};
use crate::ctl::options::Options;
use crate::ctl::output::printer::Printer;
use crate::ctl::output::table::{Column, text};

/// Subcommands of `context`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum ContextCommand {
    /// List contexts.
    List,
    /// Add or replace a context. `login` adds a context with a token.
    #[command(visible_alias = "create")]
    Add {
        /// The context name.
        name: String,
        /// The server URL, such as https://broker:8088.
        address: String,
    },
    /// Select the context for later commands.
    Use {
        /// The context name.
        name: String,
    },
    /// Delete a context and its saved token.
    Delete {
        /// The context name.
        name: String,
    },
}

const COLUMNS: &[Column] =
    &[text("name"), text("url"), text("user"), text("logged_in"), text("current")];

/// Runs the subcommand without contacting a server.
pub(crate) fn run(command: ContextCommand, options: &Options) -> CliResult {
    let printer = Printer::new(options.output);
    let mut contexts = ContextStore::load()?;

    let done = match command {
        ContextCommand::List => return printer.list(&rows(&contexts), COLUMNS),
        ContextCommand::Add { name, address } => {
            let ca = options.ca.clone();
            let context = Context { url: address, user: None, token: None, token_id: None, ca };
            // Validate the URL before saving it.
            options.client_of(Some(&context), None)?;
            let done = format!("saved context {name} for {}", context.url);
            contexts.by_name.insert(name.clone(), context);
            contexts.current.get_or_insert(name);
            done
        }
        ContextCommand::Use { name } => {
            // This fails if the context does not exist.
            contexts.select(Some(&name))?;
            let done = format!("switched to context {name}");
            contexts.current = Some(name);
            done
        }
        ContextCommand::Delete { name } => {
            contexts.by_name.remove(&name).ok_or_else(|| context_not_found(&name))?;
            contexts.current.take_if(|current| *current == name);
            format!("deleted context {name}")
        }
    };

    contexts.save()?;
    printer.done(&done)
}

/// Describes each context without its token.
fn rows(contexts: &ContextStore) -> Vec<Value> {
    let mut rows = Vec::new();
    for (name, context) in &contexts.by_name {
        rows.push(json!({
            "name": name,
            "url": context.url,
            "user": context.user,
            "logged_in": context.token.is_some(),
            "current": contexts.current.as_ref() == Some(name),
        }));
    }
    rows
}
