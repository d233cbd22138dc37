//! What a command works with: the server that it asks and the printer that shows the answer.

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use clap::Args;
use serde::Serialize;
use serde_json::Value;
use ureq::http::Method;

use super::client::{Client, Resource};
use super::failure::CliError;
use super::options::Options;
use super::printer::Printer;
use super::table::Column;

/// One call of the program that asks a server.
#[derive(Debug)]
pub(super) struct CommandContext {
    /// The server.
    pub(super) api: Client,
    /// Where answers go.
    pub(super) printer: Printer,
    watch: Option<Duration>,
    assume_yes: bool,
}

/// Which part of a list is shown.
#[derive(Clone, Debug, Args)]
pub(super) struct ListArgs {
    /// Only those whose name matches: `*` is any run of characters.
    #[arg(long = "match", value_name = "GLOB")]
    pattern: Option<String>,
    /// Begin behind this name.
    #[arg(long, value_name = "NAME")]
    after: Option<String>,
    /// Show at most so many.
    #[arg(long, value_name = "N", default_value_t = 1000)]
    limit: usize,
}

/// Most items that one request asks for.
const PAGE_SIZE: usize = 1000;

impl CommandContext {
    /// A call as the options say.
    pub(super) fn new(options: &Options) -> Result<Self, CliError> {
        Ok(Self {
            api: options.client()?,
            printer: Printer::new(options.output, options.watch.is_some()),
            watch: options.watch,
            assume_yes: options.yes,
        })
    }

    /// Does it once, or with `--watch` until it is stopped.
    pub(super) fn repeat(
        &self,
        run: impl Fn(&Self) -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        let Some(interval) = self.watch else { return run(self) };
        loop {
            self.printer.clear_before_next_write();
            run(self)?;
            std::thread::sleep(interval);
        }
    }

    /// Asks for a list, page by page, and shows it.
    pub(super) fn list(
        &self,
        resource: &Resource,
        part: &ListArgs,
        columns: &[Column],
    ) -> Result<(), CliError> {
        self.list_formatted(resource, part, columns, |_| ())
    }

    /// The same; `show` brings items into the form for people.
    pub(super) fn list_formatted(
        &self,
        resource: &Resource,
        part: &ListArgs,
        columns: &[Column],
        show: impl FnMut(&mut Value),
    ) -> Result<(), CliError> {
        let (mut items, next) = self.items(resource, part)?;
        if !self.printer.is_structured() {
            items.iter_mut().for_each(show);
        }
        self.printer.list(&items, columns)?;
        match next {
            Some(next) => self.printer.note(&format!("there is more: --after '{next}'")),
            None => Ok(()),
        }
    }

    /// The items of a list, and what follows them.
    pub(super) fn items(
        &self,
        resource: &Resource,
        part: &ListArgs,
    ) -> Result<(Vec<Value>, Option<String>), CliError> {
        let mut items = Vec::new();
        let mut next = part.after.clone();
        loop {
            let limit = (part.limit - items.len()).min(PAGE_SIZE);
            let page = resource
                .clone()
                .with("match", part.pattern.as_ref())
                .with("after", next.as_ref())
                .with("limit", Some(limit));
            let mut page = self.api.get(&page)?;
            let Some(Value::Array(more)) = page.get_mut("items").map(Value::take) else {
                return Err(CliError::local("the answer", "it holds no list"));
            };
            // A page may be short because of its bytes, or empty because of a filter.
            items.extend(more);
            next = page.get("next").and_then(Value::as_str).map(str::to_owned);
            if next.is_none() || items.len() >= part.limit {
                return Ok((items, next));
            }
        }
    }

    /// Asks for one thing and shows it.
    pub(super) fn show(&self, resource: &Resource) -> Result<(), CliError> {
        self.printer.one(&self.api.get(resource)?)
    }

    /// The same of something that has a list in one of its fields.
    pub(super) fn show_with(
        &self,
        resource: &Resource,
        field: &str,
        columns: &[Column],
    ) -> Result<(), CliError> {
        let mut item = self.api.get(resource)?;
        if !self.printer.is_table() {
            return self.printer.one(&item);
        }
        let list = item.as_object_mut().and_then(|fields| fields.remove(field));
        self.printer.one(&item)?;
        match list {
            Some(Value::Array(list)) if !list.is_empty() => {
                self.printer.text("\n")?;
                self.printer.list(&list, columns)
            }
            _ => Ok(()),
        }
    }

    /// Removes what is inside of something, and says how much it was.
    pub(super) fn purge(
        &self,
        resource: &Resource,
        body: &Value,
        object: &str,
    ) -> Result<(), CliError> {
        let response = self.api.send(Method::POST, resource, Some(body))?;
        if self.printer.is_structured() {
            return self.printer.one(&response);
        }
        let removed = response.get("removed").and_then(Value::as_u64).unwrap_or(0);
        self.printer.done(&format!("removed {removed} {object}"))
    }

    /// How long to wait between two looks, if that was said.
    pub(super) fn watch_interval(&self) -> Option<Duration> {
        self.watch
    }

    /// Changes something and says so.
    pub(super) fn change(
        &self,
        method: Method,
        resource: &Resource,
        body: Option<&impl Serialize>,
        done: &str,
    ) -> Result<(), CliError> {
        self.api.send(method, resource, body)?;
        self.printer.done(done)
    }

    /// Deletes something, once the user is sure, and says so.
    pub(super) fn delete(&self, resource: &Resource, object: &str) -> Result<(), CliError> {
        self.confirm(&format!("delete {object}"))?;
        self.change(Method::DELETE, resource, None::<&()>, &format!("deleted {object}"))
    }

    /// Asks on a terminal whether to go on; elsewhere `--yes` has to say it.
    pub(super) fn confirm(&self, object: &str) -> Result<(), CliError> {
        if self.assume_yes {
            return Ok(());
        }
        if !io::stdin().is_terminal() {
            return Err(CliError::usage(format!("nobody can be asked whether to {object}"))
                .hint("--yes says that it is meant"));
        }
        let mut response = String::new();
        let question = format!("{object} on {}? [y/N] ", self.api.url());
        let result = io::stderr()
            .write_all(super::table::escape(&question).as_bytes())
            .and_then(|()| io::stdin().read_line(&mut response));
        result.map_err(|error| CliError::local("the terminal", error))?;
        match response.trim() {
            "y" | "Y" | "yes" => Ok(()),
            _ => Err(CliError::local("nothing was done", "the answer was not yes")),
        }
    }
}
