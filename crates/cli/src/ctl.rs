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

use call::CommandContext;
use client::Resource;
use failure::CliError;
use options::Options;
use printer::Printer;

/// Looks after a running server: what it holds, who uses it, and how it is.
#[derive(Debug, Parser)]
#[command(name = "robust-ctl", version, arg_required_else_help = true)]
#[command(after_help = failure::EXIT_CODES)]
struct Cli {
    #[command(flatten)]
    options: Options,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    #[command(flatten)]
    Local(LocalCommand),
    #[command(flatten)]
    Remote(RemoteCommand),
}

/// What is done without a look at the server, or once.
#[derive(Debug, Subcommand)]
enum LocalCommand {
    /// Log in to a server and keep a token for the calls that follow.
    Login(login::LoginArgs),
    /// Forget the login that is kept for a server; its token ends.
    Logout(login::LogoutArgs),
    /// Servers and logins that are kept between calls.
    #[command(subcommand)]
    Context(context::ContextCommand),
    /// Certificates.
    #[command(subcommand)]
    Cert(crate::cert::CertCommand),
    /// Print the completions of a shell.
    Completion(pages::CompletionArgs),
    /// Print the manual page, or write one page for each command to a folder.
    Man(pages::ManArgs),
    /// Print the reference page.
    #[command(hide = true)]
    Reference,
}

/// What asks the server; with `--watch` again and again.
#[derive(Debug, Subcommand)]
enum RemoteCommand {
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
    Metrics(server::MetricsArgs),
    /// Show what someone should look at, or should have: the latest first.
    #[command(alias = "alarm")]
    Alarms(server::AlarmsArgs),
    /// The configuration of the running server.
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Show the storage engine and the memory in figures.
    Storage,
    /// Streams.
    #[command(subcommand, visible_alias = "streams")]
    Stream(stream::StreamCommand),
    /// Show records of a stream.
    #[command(alias = "record")]
    Records(record::RecordsArgs),
    /// Subjects that have records.
    #[command(subcommand, visible_alias = "subjects")]
    Subject(subject::SubjectCommand),
    /// Last values of subjects (MQTT retained messages).
    #[command(subcommand, visible_alias = "last-values")]
    Retained(subject::RetainedCommand),
    /// Publish a message.
    Publish(message::PublishArgs),
    /// Show messages as they are published.
    Tail(message::TailArgs),
    /// Queues.
    #[command(subcommand, visible_alias = "queues")]
    Queue(queue::QueueCommand),
    /// Spaces: AMQP's exchanges.
    #[command(subcommand, visible_alias = "spaces")]
    Exchange(queue::ExchangeCommand),
    /// Bindings: what leads messages to queues.
    #[command(subcommand, visible_alias = "bindings")]
    Binding(queue::BindingCommand),
    /// Consumer groups: how far they are, and moved to another place.
    #[command(subcommand, visible_alias = "groups")]
    Group(group::GroupCommand),
    /// Users.
    #[command(subcommand, visible_alias = "users")]
    User(access::UserCommand),
    /// Roles: named lists of grants.
    #[command(subcommand, visible_alias = "roles")]
    Role(access::RoleCommand),
    /// May this user do that, and why?
    CanI(access::CanIArgs),
    /// Tokens: they log in instead of a password.
    #[command(subcommand, visible_alias = "tokens")]
    Token(access::TokenCommand),
    /// Bans: who is kept out, whatever the grants say.
    #[command(subcommand, visible_alias = "bans")]
    Ban(ban::BanCommand),
    /// Quotas: what a user, a role or a tenant may take at most.
    #[command(subcommand, visible_alias = "quotas")]
    Quota(quota::QuotaCommand),
    /// Tenants: the data of each is apart from all others.
    #[command(subcommand, visible_alias = "tenants")]
    Tenant(tenant::TenantCommand),
    /// Connections of clients.
    #[command(subcommand, visible_alias = "connections")]
    Connection(connection::ConnectionCommand),
    /// Sessions: what outlives connections.
    #[command(subcommand, visible_alias = "sessions")]
    Session(connection::SessionCommand),
    /// Subscriptions.
    #[command(subcommand, visible_alias = "subscriptions")]
    Subscription(connection::SubscriptionCommand),
    /// Show what a client does, step by step, or what happens at some subjects.
    Trace(connection::TraceArgs),
    /// Show what was denied, and what administrators did.
    Audit(connection::AuditArgs),
    /// For those who are to help.
    #[command(subcommand)]
    Debug(debug::DebugCommand),
}

/// All that the command line takes, for its man pages and completions.
pub fn command() -> clap::Command {
    Cli::command()
}

/// Runs the program with the arguments of the process.
pub fn main() -> ExitCode {
    let Cli { options, command } = Cli::parse();
    let outcome = match command {
        Command::Local(local) => local.run(&options),
        // It looks again by itself, until a key ends it.
        Command::Remote(top @ RemoteCommand::Top) => {
            CommandContext::new(&options).and_then(|cx| top.run(&cx))
        }
        Command::Remote(remote) => {
            CommandContext::new(&options).and_then(|cx| cx.repeat(|cx| remote.run(cx)))
        }
    };
    let Err(error) = outcome else { return ExitCode::SUCCESS };
    let text = if options.prints_json() { error.to_json() } else { error.to_text() };
    if !text.is_empty() {
        // Nobody is left to be told when standard error is gone.
        let _ = writeln!(anstream::stderr(), "{text}");
    }
    error.exit_code()
}

impl LocalCommand {
    fn run(self, options: &Options) -> Result<(), CliError> {
        match self {
            Self::Login(login) => login.run(options),
            Self::Logout(logout) => logout.run(options),
            Self::Context(command) => context::run(command, options),
            Self::Cert(command) => {
                let result = crate::cert::run(&command);
                let instructions =
                    result.map_err(|error| CliError::local("no certificates", error))?;
                Printer::new(options.output, false).text(&format!("{}\n", instructions.trim_end()))
            }
            Self::Completion(completion) => completion.run(),
            Self::Man(man) => man.run(),
            Self::Reference => pages::reference(),
        }
    }
}

impl RemoteCommand {
    fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        match self {
            Self::Version => server::version(cx),
            Self::Status => server::status(cx),
            Self::Whoami => cx.show(&Resource::new(["whoami"])),
            Self::Top => top::run(cx),
            Self::Doctor => doctor::run(cx),
            Self::Metrics(metrics) => metrics.run(cx),
            Self::Alarms(alarms) => alarms.run(cx),
            Self::Config(command) => command.run(cx),
            Self::Storage => cx.show(&Resource::new(["storage"])),
            Self::Stream(command) => command.run(cx),
            Self::Records(records) => records.run(cx),
            Self::Subject(command) => command.run(cx),
            Self::Retained(command) => command.run(cx),
            Self::Publish(publish) => publish.run(cx),
            Self::Tail(tail) => tail.run(cx),
            Self::Queue(command) => command.run(cx),
            Self::Exchange(command) => command.run(cx),
            Self::Binding(command) => command.run(cx),
            Self::Group(command) => command.run(cx),
            Self::User(command) => command.run(cx),
            Self::Role(command) => command.run(cx),
            Self::CanI(check) => check.run(cx),
            Self::Token(command) => command.run(cx),
            Self::Ban(command) => command.run(cx),
            Self::Quota(command) => command.run(cx),
            Self::Tenant(command) => command.run(cx),
            Self::Connection(command) => command.run(cx),
            Self::Session(command) => command.run(cx),
            Self::Subscription(command) => command.run(cx),
            Self::Trace(trace) => trace.run(cx),
            Self::Audit(audit) => audit.run(cx),
            Self::Debug(command) => command.run(cx),
        }
    }
}
