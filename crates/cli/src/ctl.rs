//! The program `robust-ctl`: asks a running server through its HTTP API.
//!
//! ```text
//! options     what goes with every command: whom to ask, how to show the answer
//! contexts    servers and logins that are kept between calls
//! secret      passwords and tokens, from a terminal, a pipe or a file
//! client      one request over HTTP, with deadlines: an answer or a failure
//! failure     what went wrong, what to do about it, and the exit code
//! table       columns of a table, made of the fields that the server sends
//! printer     tables for people; JSON, YAML, CSV and names for programs
//! units       sizes and times as people write them; payload: bytes of messages
//! figures     the metrics page, taken apart
//! wire        a real connection of one protocol, for `publish` and `tail`
//! call        what a command works with: the client and the printer
//! pages       completions, man pages and the reference, made of the commands themselves
//! ```
//!
//! Every other module is a noun: its verbs, and what they ask. A new noun is a module with an enum of
//! verbs and a function `run`, a line in [`Asking`] (or in [`Alone`], if no server is asked) and one in
//! its `run`.

mod access;
mod ban;
mod call;
mod client;
mod config;
mod connection;
mod context;
mod contexts;
mod debug;
mod doctor;
mod failure;
mod figures;
mod group;
mod login;
mod message;
mod options;
mod pages;
mod payload;
mod printer;
mod profile;
mod queue;
mod quota;
mod record;
mod secret;
mod server;
mod stream;
mod subject;
mod table;
mod tenant;
mod top;
mod units;
mod wire;

use std::io::Write;
use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};

use call::Call;
use client::Resource;
use failure::Failure;
use options::Options;
use printer::Printer;

/// Looks after a running server: what it holds, who uses it, and how it is.
#[derive(Debug, Parser)]
#[command(name = "robust-ctl", version, arg_required_else_help = true)]
#[command(after_help = failure::EXIT_CODES)]
struct Command {
    #[command(flatten)]
    options: Options,
    #[command(subcommand)]
    noun: Noun,
}

#[derive(Debug, Subcommand)]
enum Noun {
    #[command(flatten)]
    Alone(Alone),
    #[command(flatten)]
    Asking(Asking),
}

/// What is done without a look at the server, or once.
#[derive(Debug, Subcommand)]
enum Alone {
    /// Log in to a server and keep a token for the calls that follow.
    Login(login::Login),
    /// Forget the login that is kept for a server; its token ends.
    Logout(login::Logout),
    /// Servers and logins that are kept between calls.
    #[command(subcommand)]
    Context(context::Verb),
    /// Certificates.
    #[command(subcommand)]
    Cert(crate::cert::Verb),
    /// Print the completions of a shell.
    Completion(pages::Completion),
    /// Print the manual page, or write one page for each command to a folder.
    Man(pages::Man),
    /// Print the reference page.
    #[command(hide = true)]
    Reference,
}

/// What asks the server; with `--watch` again and again.
#[derive(Debug, Subcommand)]
enum Asking {
    /// Print the versions of this program and of the server.
    Version,
    /// Show whether the server serves its clients, and how busy it is.
    Status,
    /// Show who the server takes us for, and what we may do.
    Whoami,
    /// Show how busy the server is, live.
    Top,
    /// Look for what makes a server fail later.
    Doctor,
    /// Print the server's metrics.
    Metrics(server::Metrics),
    /// Show what someone should look at, or should have: the latest first.
    #[command(alias = "alarm")]
    Alarms(server::Alarms),
    /// The configuration of the running server.
    #[command(subcommand)]
    Config(config::Verb),
    /// Show the storage engine and the memory in figures.
    Storage,
    /// Streams.
    #[command(subcommand, visible_alias = "streams")]
    Stream(stream::Verb),
    /// Show records of a stream.
    #[command(alias = "record")]
    Records(record::Records),
    /// Subjects that have records.
    #[command(subcommand, visible_alias = "subjects")]
    Subject(subject::Verb),
    /// Last values of subjects (MQTT retained messages).
    #[command(subcommand, visible_alias = "last-values")]
    LastValue(subject::LastValues),
    /// Publish a message.
    Publish(message::Publish),
    /// Show messages as they are published.
    Tail(message::Tail),
    /// Queues.
    #[command(subcommand, visible_alias = "queues")]
    Queue(queue::Verb),
    /// Spaces: AMQP's exchanges.
    #[command(subcommand, visible_alias = "spaces")]
    Space(queue::Spaces),
    /// Bindings: what leads messages to queues.
    #[command(subcommand, visible_alias = "bindings")]
    Binding(queue::Bindings),
    /// Consumer groups: how far they are, and moved to another place.
    #[command(subcommand, visible_alias = "groups")]
    Group(group::Verb),
    /// Users.
    #[command(subcommand, visible_alias = "users")]
    User(access::Users),
    /// Roles: named lists of grants.
    #[command(subcommand, visible_alias = "roles")]
    Role(access::Roles),
    /// May this user do that, and why?
    Check(access::Check),
    /// Tokens: they log in instead of a password.
    #[command(subcommand, visible_alias = "tokens")]
    Token(access::Tokens),
    /// Bans: who is kept out, whatever the grants say.
    #[command(subcommand, visible_alias = "bans")]
    Ban(ban::Verb),
    /// Quotas: what a user, a role or a tenant may take at most.
    #[command(subcommand, visible_alias = "quotas")]
    Quota(quota::Verb),
    /// Tenants: the data of each is apart from all others.
    #[command(subcommand, visible_alias = "tenants")]
    Tenant(tenant::Verb),
    /// Connections of clients.
    #[command(subcommand, visible_alias = "connections")]
    Connection(connection::Verb),
    /// Sessions: what outlives connections.
    #[command(subcommand, visible_alias = "sessions")]
    Session(connection::Sessions),
    /// Subscriptions.
    #[command(subcommand, visible_alias = "subscriptions")]
    Subscription(connection::Subscriptions),
    /// Show what a client does, step by step, or what happens at some subjects.
    Trace(connection::Trace),
    /// Show what was denied, and what administrators did.
    Audit(connection::Audit),
    /// For those who are to help.
    #[command(subcommand)]
    Debug(debug::Verb),
}

/// All that the command line takes, for its man pages and completions.
pub fn command() -> clap::Command {
    Command::command()
}

/// Runs the program with the arguments of the process.
pub fn main() -> ExitCode {
    let Command { options, noun } = Command::parse();
    let outcome = match noun {
        Noun::Alone(alone) => alone.run(&options),
        // It looks again by itself, until a key ends it.
        Noun::Asking(top @ Asking::Top) => Call::new(&options).and_then(|call| top.run(&call)),
        Noun::Asking(asking) => {
            Call::new(&options).and_then(|call| call.repeat(|call| asking.run(call)))
        }
    };
    let Err(failure) = outcome else { return ExitCode::SUCCESS };
    let text = if options.prints_json() { failure.to_json() } else { failure.to_text() };
    if !text.is_empty() {
        // Nobody is left to be told when standard error is gone.
        let _ = writeln!(anstream::stderr(), "{text}");
    }
    failure.exit_code()
}

impl Alone {
    fn run(self, options: &Options) -> Result<(), Failure> {
        match self {
            Self::Login(login) => login.run(options),
            Self::Logout(logout) => logout.run(options),
            Self::Context(verb) => context::run(verb, options),
            Self::Cert(verb) => {
                let made = crate::cert::run(&verb);
                let told = made.map_err(|error| Failure::here("no certificates", error))?;
                Printer::new(options.output, false).text(&format!("{}\n", told.trim_end()))
            }
            Self::Completion(completion) => completion.run(),
            Self::Man(man) => man.run(),
            Self::Reference => pages::reference(),
        }
    }
}

impl Asking {
    fn run(&self, call: &Call) -> Result<(), Failure> {
        match self {
            Self::Version => server::version(call),
            Self::Status => server::status(call),
            Self::Whoami => call.show(&Resource::new(["whoami"])),
            Self::Top => top::run(call),
            Self::Doctor => doctor::run(call),
            Self::Metrics(metrics) => metrics.run(call),
            Self::Alarms(alarms) => alarms.run(call),
            Self::Config(verb) => verb.run(call),
            Self::Storage => call.show(&Resource::new(["storage"])),
            Self::Stream(verb) => verb.run(call),
            Self::Records(records) => records.run(call),
            Self::Subject(verb) => verb.run(call),
            Self::LastValue(verb) => verb.run(call),
            Self::Publish(publish) => publish.run(call),
            Self::Tail(tail) => tail.run(call),
            Self::Queue(verb) => verb.run(call),
            Self::Space(verb) => verb.run(call),
            Self::Binding(verb) => verb.run(call),
            Self::Group(verb) => verb.run(call),
            Self::User(verb) => verb.run(call),
            Self::Role(verb) => verb.run(call),
            Self::Check(check) => check.run(call),
            Self::Token(verb) => verb.run(call),
            Self::Ban(verb) => verb.run(call),
            Self::Quota(verb) => verb.run(call),
            Self::Tenant(verb) => verb.run(call),
            Self::Connection(verb) => verb.run(call),
            Self::Session(verb) => verb.run(call),
            Self::Subscription(verb) => verb.run(call),
            Self::Trace(trace) => trace.run(call),
            Self::Audit(audit) => audit.run(call),
            Self::Debug(verb) => verb.run(call),
        }
    }
}
