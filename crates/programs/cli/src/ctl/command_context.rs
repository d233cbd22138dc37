//! The context of a command, with the request and output steps that commands share.

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use clap::Args;
use serde::Serialize;
use serde_json::Value;
use ureq::http::Method;

use super::error::{CliError, CliResult, ErrorClass};
use super::http::{Client, Resource};
use super::options::Options;
use super::output::printer::Printer;
use super::output::table::Column;

/// The HTTP client and the printer of one invocation.
#[derive(Debug)]
pub(crate) struct CommandContext {
    /// The admin API client.
    pub(crate) api: Client,
    /// The output.
    pub(crate) printer: Printer,
    watch: Option<Duration>,
    assume_yes: bool,
}

/// Pagination options of list commands.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct ListArgs {
    /// Show only items whose name matches this glob; `*` matches any characters.
    #[arg(long = "match", value_name = "GLOB")]
    pattern: Option<String>,
    /// Sort by a numeric column or field of `-o json`, highest first.
    #[arg(long, value_name = "FIELD")]
    sort: Option<String>,
    /// Begin with the lowest value instead.
    #[arg(long, requires = "sort")]
    ascending: bool,
    /// Start after this name.
    #[arg(long, value_name = "NAME")]
    after: Option<String>,
    /// Maximum number of items.
    #[arg(long, value_name = "N", default_value_t = 1000)]
    limit: usize,
}

/// Maximum number of items per request.
const PAGE_SIZE: usize = 1000;

/// Takes the items out of a page.
pub(crate) fn items_of(page: &mut Value) -> CliResult<Vec<Value>> {
    let items = page.get_mut("items").and_then(Value::as_array_mut).map(std::mem::take);
    items.ok_or_else(|| CliError::local("invalid response", "the items field is missing"))
}

impl CommandContext {
    /// Creates the context from the global options.
    pub(crate) fn new(options: &Options) -> CliResult<Self> {
        Ok(Self {
            api: options.client()?,
            printer: Printer::new(options.output).watching(options.watch.is_some()),
            watch: options.watch,
            assume_yes: options.yes,
        })
    }

    /// Calls `run` once, or repeatedly with `--watch` until it fails or the process is interrupted.
    pub(crate) fn repeat(&self, run: impl Fn(&Self) -> CliResult) -> CliResult {
        let Some(interval) = self.watch else { return run(self) };
        loop {
            self.printer.clear_before_next_write();
            run(self)?;
            std::thread::sleep(interval);
        }
    }

    /// Fetches a list page by page and prints it.
    pub(crate) fn list(
        &self,
        resource: &Resource,
        paging: &ListArgs,
        columns: &[Column],
    ) -> CliResult {
        self.list_formatted(resource, paging, columns, |_| ())
    }

    /// Like [`Self::list`], but applies `show` to each item unless the output is JSON or YAML.
    pub(crate) fn list_formatted(
        &self,
        resource: &Resource,
        paging: &ListArgs,
        columns: &[Column],
        show: impl FnMut(&mut Value),
    ) -> CliResult {
        // `--sort` also accepts the title of a column, but the server knows only the field.
        let mut paging = paging.clone();
        let title = paging.sort.as_ref().map(|name| name.replace('_', " ").to_uppercase());
        if let Some(column) = columns.iter().find(|column| Some(column.title()) == title) {
            paging.sort = Some(column.field.to_owned());
        }

        let (mut items, next) = self.items(resource, &paging)?;
        if !self.printer.is_structured() {
            items.iter_mut().for_each(show);
        }
        self.printer.list(&items, columns)?;

        match next {
            Some(next) => {
                self.printer.note(&format!("more items are available: use --after '{next}'"))
            }
            None => Ok(()),
        }
    }

    /// Fetches up to `--limit` items. Also returns the cursor of the next page, if there is one.
    pub(crate) fn items(
        &self,
        resource: &Resource,
        paging: &ListArgs,
    ) -> CliResult<(Vec<Value>, Option<String>)> {
        let mut items = Vec::new();
        let mut next = paging.after.clone();
        let sign = if paging.ascending { "" } else { "-" };
        loop {
            let limit = (paging.limit - items.len()).min(PAGE_SIZE);
            let request = resource
                .clone()
                .with("match", paging.pattern.as_ref())
                .with("sort", paging.sort.as_ref().map(|field| format!("{sign}{field}")))
                .with("after", next.as_ref())
                .with("limit", Some(limit));
            let mut page = self.api.get(&request)?;
            let more = items_of(&mut page)?;

            // A page can be short because of its size in bytes, or empty because of a filter.
            items.extend(more);
            next = page.get("next").and_then(Value::as_str).map(str::to_owned);
            if next.is_none() || items.len() >= paging.limit {
                return Ok((items, next));
            }
        }
    }

    /// Fetches one object and prints it.
    pub(crate) fn show(&self, resource: &Resource) -> CliResult {
        self.printer.one(&self.api.get(resource)?)
    }

    /// Prints the item of a list whose `column` has the value `key`, for resources that the API
    /// offers only as a list.
    pub(crate) fn show_item(
        &self,
        list: &Resource,
        kind: &str,
        column: Column,
        key: &str,
    ) -> CliResult {
        let mut paging = ListArgs { limit: PAGE_SIZE, ..ListArgs::default() };
        loop {
            let (items, next) = self.items(list, &paging)?;
            if let Some(item) = items.iter().find(|item| column.raw(item) == key) {
                return self.printer.one(item);
            }
            if next.is_none() {
                return Err(CliError::new(
                    ErrorClass::NotFound,
                    format!("{kind} {key:?} not found"),
                ));
            }
            paging.after = next;
        }
    }

    /// Like [`Self::show`], with a table for each of several fields.
    pub(crate) fn show_with(&self, resource: &Resource, lists: &[(&str, &[Column])]) -> CliResult {
        self.print_with_lists(self.api.get(resource)?, lists)
    }

    /// Prints an object, with a table for each of several fields.
    pub(crate) fn print_with_lists(
        &self,
        mut item: Value,
        lists: &[(&str, &[Column])],
    ) -> CliResult {
        if !self.printer.is_table() {
            return self.printer.one(&item);
        }

        // The lists are removed from the object, so that they are not printed twice.
        let mut take = |field| item.as_object_mut().and_then(|fields| fields.remove(field));
        let lists: Vec<_> = lists.iter().map(|(field, columns)| (take(*field), columns)).collect();

        self.printer.one(&item)?;
        for (list, columns) in lists {
            if let Some(Value::Array(list)) = &list
                && !list.is_empty()
            {
                self.printer.text("\n")?;
                self.printer.list(list, columns)?;
            }
        }
        Ok(())
    }

    /// Sends a purge request and prints the number of removed items. `object` is a singular noun.
    pub(crate) fn purge(&self, resource: &Resource, body: &Value, object: &str) -> CliResult {
        let response = self.api.send(Method::POST, resource, Some(body))?;
        let removed = response.get("removed").and_then(Value::as_u64).unwrap_or(0);
        let plural = if removed == 1 { "" } else { "s" };
        let done = format!("removed {removed} {object}{plural}");
        self.printer.outcome(&response, &done)
    }

    /// Returns the `--watch` interval, if one was given.
    pub(crate) fn watch_interval(&self) -> Option<Duration> {
        self.watch
    }

    /// Sends a modifying request and prints the confirmation `done`.
    pub(crate) fn change(
        &self,
        method: Method,
        resource: &Resource,
        body: Option<&impl Serialize>,
        done: &str,
    ) -> CliResult {
        self.api.send(method, resource, body)?;
        self.printer.done(done)
    }

    /// Fails with a conflict if the resource exists, so that a `create` command overwrites nothing.
    pub(crate) fn ensure_absent(&self, resource: &Resource, object: &str) -> CliResult {
        match self.api.get(resource) {
            Ok(_) => Err(CliError::new(ErrorClass::Conflict, format!("{object} already exists"))
                .hint("use `set` instead of `create` to change it")),
            Err(error) if error.kind == ErrorClass::NotFound => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Asks for confirmation, deletes a resource and reports it.
    pub(crate) fn delete(&self, resource: &Resource, object: &str) -> CliResult {
        self.confirm(&format!("delete {object}"))?;
        self.change(Method::DELETE, resource, None::<&()>, &format!("deleted {object}"))
    }

    /// Asks for confirmation on a terminal. Without a terminal, `--yes` is required.
    pub(crate) fn confirm(&self, action: &str) -> CliResult {
        if self.assume_yes {
            return Ok(());
        }
        if !io::stdin().is_terminal() {
            return Err(CliError::usage(format!(
                "cannot ask for confirmation to {action}: stdin is not a terminal"
            ))
            .hint("pass --yes to confirm"));
        }

        let mut response = String::new();
        let question = format!("{action} on {}? [y/N] ", self.api.url());
        let result = io::stderr()
            .write_all(super::output::table::escape(&question).as_bytes())
            .and_then(|()| io::stdin().read_line(&mut response));
        result.map_err(|error| CliError::local("failed to read the confirmation", error))?;
        match response.trim() {
            "y" | "Y" | "yes" => Ok(()),
            _ => Err(CliError::local("not confirmed", "nothing was changed")),
        }
    }
}
