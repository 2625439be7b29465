//! `quorate follow`: the group as a replica of another server.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use quorate_link::address::{Credentials, Url};
use quorate_link::links::{LinkView, Origin, Resume};
use quorate_link::promote::{Promote, Promoted};
use quorate_link::verify::{Cursor, Page};
use serde_json::{Value, json};

use super::Target;
use super::http::{self, Client, Problem, refused};
use super::progress::Line;
use super::table::bytes;

/// Follow a live Redis, Valkey, Redis Cluster or Quorate as its replica, and cut over
///
/// The tenant rejects writes while it follows. docs/migrate.md describes a migration.
#[derive(Debug, Args)]
pub(super) struct Follow {
    #[command(flatten)]
    pub(super) target: Target,
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Copy all data of a server, and then its changes
    #[command(mut_arg("urls", |urls| urls.required(true)))]
    Start {
        #[command(flatten)]
        source: Source,
        /// Discard the tenant's keys once the copy is complete. Otherwise the tenant must be empty
        #[arg(long)]
        replace: bool,
    },
    /// Show progress and lag. Fails if the link has stopped, or the source refuses it
    Status,
    /// Compare all keys with the source. Fails if any differ
    Verify,
    /// Make the source reject writes, wait for its last ones, and let the tenant accept writes
    Promote {
        /// You have stopped all writers, so leave the source's settings alone
        #[arg(long)]
        writers_stopped: bool,
        /// Do not contact the source, as after a disaster. Changes that have not arrived are lost
        #[arg(long, conflicts_with = "writers_stopped")]
        force: bool,
    },
    /// Let a stopped link try again, perhaps with other addresses or passwords
    Resume(Source),
    /// Let a stopped link go on without the command that has failed
    Skip,
    /// Stop following, or end an import. The tenant keeps its last complete copy, and accepts writes
    Cancel,
}

#[derive(Debug, Args)]
struct Source {
    /// The master, and any replicas; or any node of a cluster. Use rediss:// for TLS
    #[arg(value_name = "redis://USER:PASSWORD@HOST:PORT")]
    urls: Vec<String>,
    /// Password of the source, if the URL has none
    #[arg(long, value_name = "PASSWORD", env = "QUORATE_SOURCE_PASSWORD", hide_env_values = true)]
    source_password: Option<String>,
    /// Certificate authority of the source (PEM); by default those of this system
    #[arg(long, value_name = "FILE")]
    source_cacert: Option<PathBuf>,
    /// Client certificate for the source (PEM)
    #[arg(long, value_name = "FILE", requires = "source_key")]
    source_cert: Option<PathBuf>,
    /// Its key (PEM)
    #[arg(long, value_name = "FILE", requires = "source_cert")]
    source_key: Option<PathBuf>,
    /// Leave out arrays and the values of unsupported modules in the first copy
    #[arg(long)]
    skip_unsupported: bool,
    /// For a source that refuses PSYNC: copy with SCAN and DUMP, and follow its keyspace notifications. The copy is not
    /// a consistent view until 'promote'
    #[arg(long, requires = "urls")]
    scan: bool,
    /// Maximum number of keys, and of kilobytes, that --scan reads per second
    #[arg(long, value_name = "N", requires = "scan", default_value_t = 20_000)]
    scan_rate: u32,
}

impl Source {
    fn origin(&self, replace: bool) -> Result<Origin, Problem> {
        let login = Login {
            of: "source",
            password: self.source_password.as_deref(),
            cacert: self.source_cacert.as_deref(),
            identity: self.source_cert.as_deref().zip(self.source_key.as_deref()),
        };
        let (sources, credentials) = login.with_urls(&self.urls)?;
        Ok(Origin {
            sources,
            credentials,
            replace,
            skip_unsupported: self.skip_unsupported,
            scan_rate: self.scan.then_some(self.scan_rate),
        })
    }
}

/// The flags that say how to log in at other servers.
pub(super) struct Login<'a> {
    /// How their names begin: `source` or `site`.
    pub(super) of: &'static str,
    pub(super) password: Option<&'a str>,
    pub(super) cacert: Option<&'a Path>,
    /// A client certificate and its key.
    pub(super) identity: Option<(&'a Path, &'a Path)>,
}

impl Login<'_> {
    /// Returns the addresses in the URLs, and the credentials for all of them.
    pub(super) fn with_urls(&self, urls: &[String]) -> Result<(Vec<String>, Credentials), Problem> {
        let of = self.of;
        let invalid = |why: String| refused(&format!("bad_{of}"), why, "nothing was changed");
        let urls = urls.iter().flat_map(|urls| urls.split_whitespace());
        let password = self.password.filter(|password| !password.is_empty());
        let urls: Result<Vec<Url>, _> = urls.map(|url| Url::parse_with(url, password)).collect();
        let urls = urls.map_err(|why| invalid(format!("invalid URL: {why}")))?;
        let read = |path: &Path| {
            std::fs::read_to_string(path).map_err(|error| invalid(format!("cannot read {}: {error}", path.display())))
        };
        let mut logins = urls.iter().map(|url| &url.credentials).filter(|login| **login != Credentials::default());
        let mut credentials = logins.next().cloned().unwrap_or_default();
        if logins.any(|other| *other != credentials) {
            return Err(invalid(format!("all nodes of the {of} need the same user and password")));
        }
        credentials.password = credentials.password.or(password.map(str::to_owned));
        if urls.iter().any(|url| url.has_tls) || self.cacert.is_some() || self.identity.is_some() {
            let file = self
                .cacert
                .or(quorate_common::tls::SYSTEM_AUTHORITIES.iter().map(Path::new).find(|path| path.exists()));
            credentials.authorities =
                Some(read(file.ok_or_else(|| invalid(format!("TLS needs --{of}-cacert FILE")))?)?);
        }
        if let Some((certificate, key)) = self.identity {
            credentials.identity = Some(read(certificate)? + "\n" + &read(key)?);
        }
        Ok((urls.into_iter().map(|url| url.address).collect(), credentials))
    }
}

impl Follow {
    pub(super) fn run(&self) -> Result<(), Problem> {
        let client = self.target.client_for_long_requests()?;
        let answer = match &self.action {
            Action::Start { source, replace } => client.post("/v1/link", &source.origin(*replace)?)?,
            Action::Status => client.get("/v1/link")?,
            Action::Verify => return self.verify(&client),
            Action::Promote { writers_stopped, force } => {
                client.post("/v1/link/promote", &Promote { force: *force, writers_stopped: *writers_stopped })?
            }
            Action::Resume(source) => {
                let origin = if source.urls.is_empty() { None } else { Some(source.origin(false)?) };
                client.post("/v1/link/resume", &Resume { skip: false, origin })?
            }
            Action::Skip => client.post("/v1/link/resume", &Resume { skip: true, origin: None })?,
            Action::Cancel => client.delete("/v1/link")?,
        };
        let is_checked = matches!(self.action, Action::Status) && !self.target.json;
        let status = serde_json::from_value::<LinkView>(answer.clone()).ok().filter(|_| is_checked).unwrap_or_default();
        match self.action {
            _ if self.target.json => http::print_json(&answer),
            Action::Status if answer == Value::Null => println!("The tenant follows no source."),
            Action::Promote { force, .. } => show_promoted(&http::view(&client, answer)?, force),
            Action::Cancel => println!("Removed the link. The tenant accepts writes."),
            _ => show(&http::view(&client, answer)?),
        }
        if status.state == "stopped" {
            let hint =
                "remove the cause, then run 'quorate follow resume'; 'quorate follow skip' omits a command that fails";
            return Err(refused("stopped", "the link has stopped".into(), hint));
        }
        if status.is_refused() {
            let hint = "the link continues once the source accepts it; to give up, run 'quorate follow cancel'";
            return Err(refused("refused", "the source refuses the link".into(), hint));
        }
        Ok(())
    }

    fn verify(&self, client: &Client) -> Result<(), Problem> {
        let (mut all, mut line) = (Page { next: Some(Cursor::default()), ..Page::default() }, Line::new());
        while let Some(cursor) = all.next {
            let page: Page = http::view(client, client.post("/v1/link/verify", &cursor)?)?;
            (all.next, all.keys, all.by_length) = (page.next, all.keys + page.keys, all.by_length + page.by_length);
            (all.different, all.unverified) = (all.different + page.different, all.unverified + page.unverified);
            all.examples.extend(page.examples.into_iter().take(100 - all.examples.len()));
            line.show(&format!("compared {} keys, {} differ", all.keys, all.different));
        }
        line.end("");
        if self.target.json {
            http::print_json(&json!(all));
        } else {
            println!(
                "Compared {} keys: {} differ, {} kept changing and are unverified.",
                all.keys, all.different, all.unverified
            );
            if all.by_length > 0 {
                println!("  {} values above 64 MB were compared only by their length.", all.by_length);
            }
            all.examples.iter().for_each(|example| println!("  {example}"));
        }
        let hint = "to copy all data again, run 'quorate follow cancel' and 'quorate follow start --replace'";
        if all.different == 0 {
            Ok(())
        } else {
            Err(refused("not_the_same", "the tenant differs from its source".into(), hint))
        }
    }
}

fn show(link: &LinkView) {
    println!("  state       {}", link.state);
    if !link.sources.is_empty() {
        println!("  source      {}", link.sources.join(", "));
    }
    if let Some(scan) = link.scan {
        println!("  scanned     {} keys", scan.scanned_keys);
    } else if link.offsets.is_empty() {
        println!("  loaded      {} keys, which clients do not see yet", link.loaded_keys);
    } else {
        println!("  offset      {}", link.offsets.iter().map(u64::to_string).collect::<Vec<_>>().join(", "));
    }
    let lag = match link.scan {
        Some(scan) => format!("{} changed keys to copy", scan.pending_keys),
        None => format!("{} received and not applied", bytes(link.lag_bytes)),
    };
    println!("  lag         {lag}; last progress {:.1} s ago", link.age_ms as f64 / 1e3);
    if link.skipped_keys > 0 {
        println!("  left out    {} keys with unsupported values", link.skipped_keys);
    }
    link.error.iter().for_each(|error| println!("  ERROR       {error}"));
    link.warnings.iter().for_each(|warning| println!("  WARNING     {warning}"));
}

fn show_promoted(promoted: &Promoted, is_forced: bool) {
    match is_forced {
        true => println!(
            "The tenant accepts writes. It last heard from its source {:.1} s ago; later changes are lost.",
            promoted.link.age_ms as f64 / 1e3
        ),
        false => println!("The tenant has all changes of its source, and accepts writes."),
    }
    promoted.repaired_keys.inspect(|count| println!("  Compared all keys with the source, and repaired {count}."));
    for (node, commands) in &promoted.fenced {
        println!("  {node} rejects writes now. To lift that, run there: {}", commands.join(", "));
    }
    promoted.warnings.iter().for_each(|warning| println!("  WARNING     {warning}"));
}
