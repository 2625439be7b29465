//! The command line.
//!
//! `serve` runs one member, and `dev` a group of members on this machine. `log`, `backup verify`, `restore` and
//! `recover` work on files and on directories of stopped members. All other commands are clients of the admin HTTP and
//! can do nothing that HTTP cannot. They print tables for people and, with `--json`, JSON for programs. Errors say what
//! to do next.

mod admin;
mod archives;
mod arguments;
mod backup;
mod backup_input;
mod dev;
mod export;
mod flags;
mod follow;
mod http;
mod import;
mod indexes;
mod key_file;
mod kubernetes;
mod log;
mod logging;
mod member;
mod parent;
mod progress;
mod recover;
mod reference;
mod serve;
mod shard;
mod site;
mod skip;
mod status;
mod summary;
mod table;
mod tenant;
mod tenant_restore;
mod variables;
mod version;

use std::io::Write;
use std::process::ExitCode;

use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use quorate_common::errors::with_causes;
use quorate_shard::catalog::DEFAULT_TENANT;

/// A Raft-replicated, strongly consistent, Redis-compatible store.
#[derive(Debug, Parser)]
#[command(name = "quorate", version, propagate_version = true, disable_help_subcommand = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

// The help text of a command is the doc comment of its struct.
#[derive(Debug, Subcommand)]
enum Command {
    Serve(Box<serve::Serve>),
    Dev(dev::Dev),
    Status(status::Status),
    Member(member::MemberCommand),
    Tenant(tenant::TenantCommand),
    Shard(shard::ShardCommand),
    Leader(admin::LeaderCommand),
    Snapshot(admin::Snapshot),
    Check(admin::Check),
    ResetDefaultUser(admin::ResetDefaultUser),
    Import(import::Import),
    Export(export::Export),
    Follow(follow::Follow),
    Site(site::SiteCommand),
    Backup(backup::Backup),
    Restore(recover::Restore),
    Recover(recover::Recover),
    Skip(skip::Skip),
    Log(log::LogCommand),
    #[command(hide = true)]
    Kubernetes(kubernetes::Kubernetes),
    Completions(reference::Completions),
    Manual(reference::Manual),
    Version(version::Version),
}

/// How to reach a member, and the output format.
#[derive(Clone, Debug, Args)]
struct Target {
    /// Admin address of any member
    #[arg(long, value_name = "URL", env = "QUORATE_ADMIN", default_value = "http://127.0.0.1:8001", global = true)]
    #[arg(help_heading = http::CONNECTION_HEADING)]
    admin: String,
    #[command(flatten)]
    access: http::Access,
    /// Print JSON
    #[arg(long, global = true, display_order = http::AFTER_OWN_FLAGS)]
    json: bool,
}

impl Target {
    fn client(&self) -> Result<http::Client, http::Problem> {
        http::Client::new(&self.admin, &self.access, http::TIMEOUT)
    }

    /// A client for a command that has no form for one tenant. `advice` continues the hint to omit `--tenant`.
    fn client_for_cluster(&self, advice: &str) -> Result<http::Client, http::Problem> {
        if self.access.tenant.is_some() {
            let hint = format!("nothing was changed: omit --tenant; {advice}");
            return Err(http::refused("not_found", "--tenant does not apply to this command".to_owned(), &hint));
        }
        self.client()
    }

    /// A copy of this target, for requests about a tenant or a shard, or about the whole cluster.
    fn with_tenant(&self, tenant: Option<&str>) -> Self {
        let mut target = self.clone();
        target.access.tenant = tenant.map(str::to_owned);
        target
    }

    /// A client with a long timeout, for requests whose duration depends on the amount of data.
    fn client_for_long_requests(&self) -> Result<http::Client, http::Problem> {
        http::Client::new(&self.admin, &self.access, http::LONG_TIMEOUT)
    }
}

/// For commands that can work on one shard.
#[derive(Clone, Copy, Debug, Default, Args)]
struct ShardChoice {
    /// Work on this shard of the tenant; 'quorate shard list' shows the numbers
    #[arg(long, value_name = "NUMBER", global = true, display_order = http::AFTER_OWN_FLAGS)]
    shard: Option<u64>,
}

impl Command {
    /// Turns `--tenant shop --shard 7` into `--tenant shop:7`, which is the shard's name in the admin interface.
    fn select_shard(&mut self) -> Result<(), clap::Error> {
        let (choice, target) = match self {
            Self::Status(status) => (status.shard, &mut status.target),
            Self::Member(member) => (member.shard(), &mut member.target),
            Self::Leader(leader) => (leader.shard, &mut leader.target),
            Self::Snapshot(snapshot) => (snapshot.shard, &mut snapshot.target),
            Self::Check(check) => (check.shard, &mut check.target),
            Self::Skip(skip) => (skip.shard, &mut skip.target),
            _ => return Ok(()),
        };
        let Some(shard) = choice.shard else { return Ok(()) };
        let tenant = target.access.tenant.as_deref().unwrap_or(DEFAULT_TENANT);
        if tenant.contains(':') {
            let message = format!("--tenant {tenant} already names a shard: omit --shard\n");
            return Err(clap::Error::raw(clap::error::ErrorKind::ArgumentConflict, message));
        }
        target.access.tenant = Some(format!("{tenant}:{shard}"));
        Ok(())
    }
}

/// Runs the command line.
pub fn main() -> ExitCode {
    let arguments = &*crate::node::ARGUMENTS;
    let definition = Cli::command();
    if let Err(error) = arguments::hide_secrets(&definition, arguments) {
        eprintln!(
            "warning: other users of this machine can read the secrets on this command line ({error}): use files"
        );
    }

    let (matches, empty) = variables::parse(definition, flags::join_bind_addresses(arguments.iter().cloned()));
    let mut command = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit()).command;
    command.select_shard().unwrap_or_else(|error| error.exit());
    // Whatever the umask of the user: data, logs, backups and configuration can contain secrets.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    if !matches!(command, Command::Serve(_) | Command::Dev(_)) {
        // End quietly, and not with a panic, when the reader closes the pipe (`| head`).
        sigpipe::reset();
        empty.iter().for_each(|variable| eprintln!("warning: {}", variable.warning()));
    }
    match command {
        Command::Serve(serve) => report(serve.run(&empty)),
        Command::Dev(dev) => report(dev.run()),
        Command::Status(status) => status.run().unwrap_or_else(|problem| answer(&status.target, Err(problem))),
        Command::Member(member) => answer(&member.target, member.run()),
        Command::Shard(shard) => answer(&shard.target, shard.run()),
        Command::Tenant(tenant) => answer(&tenant.target, tenant.run()),
        Command::Leader(leader) => answer(&leader.target, leader.run()),
        Command::Snapshot(snapshot) => answer(&snapshot.target, snapshot.run()),
        Command::Check(check) => answer(&check.target, check.run()),
        Command::ResetDefaultUser(reset) => answer(&reset.target, reset.run()),
        Command::Restore(restore) => report(restore.run()),
        Command::Recover(recover) => report(recover.run()),
        Command::Backup(backup) => backup.run().unwrap_or_else(|problem| answer(&backup.target, Err(problem))),
        Command::Import(import) => answer(&import.target, import.run()),
        Command::Export(export) => answer(&export.target, export.run()),
        Command::Follow(follow) => answer(&follow.target, follow.run()),
        Command::Site(site) => answer(&site.target, site.run()),
        Command::Skip(skip) => answer(&skip.target, skip.run()),
        Command::Kubernetes(hook) => report(hook.run()),
        Command::Log(log) => log.run(),
        Command::Completions(completions) => report(completions.run(Cli::command())),
        Command::Manual(manual) => report(manual.run(Cli::command())),
        Command::Version(version) => version.run(),
    }
}

fn report(result: anyhow::Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // Standard error may be closed.
            let _ = writeln!(std::io::stderr(), "quorate: {}", with_causes(&error));
            ExitCode::FAILURE
        }
    }
}

/// Prints an error of the admin interface: as JSON if requested, otherwise as two lines.
fn answer(target: &Target, result: Result<(), http::Problem>) -> ExitCode {
    let Err(problem) = result else { return ExitCode::SUCCESS };
    let error = problem.as_api();
    if target.json {
        println!("{}", serde_json::to_string_pretty(&error).unwrap_or_default());
    } else {
        eprintln!("quorate: {}", error.message);
        if !error.hint.is_empty() {
            eprintln!("  hint: {}", error.hint);
        }
    }
    ExitCode::FAILURE
}

#[cfg(test)]
mod docs_page;
#[cfg(test)]
mod tests;
