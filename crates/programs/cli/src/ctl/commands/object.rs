//! `robust-ctl bucket` and `robust-ctl object`: the object store.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::prelude::*;
use crate::ctl::output::printer::output_failed;
use crate::ctl::output::table::{Column, bytes, span, text, time};
use crate::ctl::units;

/// Subcommands of `bucket`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum BucketCommand {
    /// List buckets with their sizes.
    List(ListArgs),
    /// Show a bucket's size and limits.
    Show {
        /// The bucket name.
        name: String,
    },
    /// Create a bucket.
    #[command(visible_alias = "add")]
    Create {
        /// The bucket name.
        name: String,
        /// Reject uploads beyond this total size, such as 100GiB.
        #[arg(long, value_name = "SIZE", value_parser = units::size)]
        max_bytes: Option<u64>,
        /// Remove objects at this age, such as 30d.
        #[arg(long, value_name = "TIME", value_parser = units::time)]
        max_age: Option<Duration>,
    },
    /// Delete a bucket and all its objects.
    Delete {
        /// The bucket name.
        name: String,
    },
}

/// Subcommands of `object`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum ObjectCommand {
    /// List the objects of a bucket, oldest first.
    List {
        /// The bucket name.
        bucket: String,
        #[command(flatten)]
        part: ListArgs,
    },
    /// Upload an object, and replace an object of the same name.
    Put {
        /// The bucket name.
        bucket: String,
        /// The object name.
        name: String,
        /// The file to upload [default: standard input].
        file: Option<PathBuf>,
        /// A description of the object.
        #[arg(long, value_name = "TEXT")]
        description: Option<String>,
    },
    /// Download an object.
    Get {
        /// The bucket name.
        bucket: String,
        /// The object name.
        name: String,
        /// The file to write [default: standard output].
        file: Option<PathBuf>,
        /// Download only these bytes, such as 0-1023 or 4096-.
        #[arg(long, value_name = "FIRST-LAST", value_parser = byte_range)]
        range: Option<String>,
    },
    /// Delete an object.
    Delete {
        /// The bucket name.
        bucket: String,
        /// The object name.
        name: String,
    },
}

const BUCKETS: &[Column] =
    &[text("name"), bytes("bytes"), bytes("max_bytes"), span("max_age_ms"), text("stream").wide()];
const OBJECTS: &[Column] = &[
    text("name"),
    bytes("bytes"),
    time("modified_ms"),
    text("description"),
    text("link").wide(),
    text("digest").wide(),
];

/// Checks a range here, because the server ignores a malformed one and sends the whole object.
fn byte_range(text: &str) -> Result<String, String> {
    if let Some((first, last)) = text.split_once('-')
        && let Ok(first) = first.parse::<u64>()
        && (last.is_empty() || last.parse::<u64>().is_ok_and(|last| last >= first))
    {
        return Ok(format!("bytes={text}"));
    }
    Err("expected a range such as 0-1023 or 4096-".to_owned())
}

impl BucketCommand {
    /// Runs the subcommand.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        let bucket = |name: &str| Resource::new(["buckets", name]);
        match self {
            Self::List(part) => cx.list(&Resource::new(["buckets"]), part, BUCKETS),
            Self::Show { name } => cx.show(&bucket(name)),
            Self::Create { name, max_bytes, max_age } => {
                let ms = max_age.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
                let body = json!({ "max_bytes": max_bytes, "max_age_ms": ms });
                let done = format!("created bucket {name}");
                cx.change(Method::PUT, &bucket(name), Some(&body), &done)
            }
            Self::Delete { name } => cx.delete(&bucket(name), &format!("bucket {name}")),
        }
    }
}

impl ObjectCommand {
    /// Runs the subcommand.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        let object_resource =
            |bucket: &str, name: &str| Resource::new(["buckets", bucket, "objects", name]);

        match self {
            Self::List { bucket, part } => {
                cx.list(&Resource::new(["buckets", bucket, "objects"]), part, OBJECTS)
            }
            Self::Put { bucket, name, file, description } => {
                let mut content: Box<dyn Read> = match file {
                    Some(path) => Box::new(File::open(path).map_err(|error| failed(path, &error))?),
                    None => Box::new(io::stdin().lock()),
                };
                let resource =
                    object_resource(bucket, name).with("description", description.as_ref());
                let object = cx.api.upload(&resource, &mut *content)?;
                let done = format!("stored object {name} ({} bytes)", object["bytes"]);
                cx.printer.outcome(&object, &done)
            }
            Self::Get { bucket, name, file, range } => {
                let mut content =
                    cx.api.download(&object_resource(bucket, name), range.as_deref())?;
                let Some(path) = file else {
                    let copied = io::copy(&mut content, &mut io::stdout().lock());
                    return copied.map(drop).map_err(|error| output_failed(&error));
                };
                let bytes = save(&mut content, path).map_err(|error| failed(path, &error))?;
                cx.printer.done(&format!("wrote {} ({bytes} bytes)", path.display()))
            }
            Self::Delete { bucket, name } => cx.delete(
                &object_resource(bucket, name),
                &format!("object {name} of bucket {bucket}"),
            ),
        }
    }
}

fn failed(path: &Path, error: &io::Error) -> CliError {
    CliError::local(format_args!("failed to transfer {}", path.display()), error)
}

/// Writes a file and returns its size. A regular file gets its name only when it is complete.
fn save(content: &mut dyn Read, path: &Path) -> io::Result<u64> {
    // A rename would replace a device, a named pipe or a symbolic link instead of writing to it.
    if fs::symlink_metadata(path).is_ok_and(|existing| !existing.is_file()) {
        return io::copy(content, &mut File::create(path)?);
    }

    let partial = path.with_added_extension(format!("{}.part", std::process::id()));
    let copied = io::copy(content, &mut File::create_new(&partial)?);
    let saved = copied.and_then(|bytes| fs::rename(&partial, path).map(|()| bytes));
    if saved.is_err() {
        // The first error is the one to report.
        let _ = fs::remove_file(&partial);
    }
    saved
}
