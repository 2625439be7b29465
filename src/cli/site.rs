//! `quorate site`: a tenant that accepts writes in several clusters.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use quorate_link::address::Url;
use quorate_link::site_verify::{Cursor, Report};
use quorate_link::sites::{
    BACKLOG_KEYS, Created, Leave, NewSite, PeerView, Reach, Reconnect, RemoveSite, SiteView, Token,
};
use serde_json::json;

use super::Target;
use super::follow::Login;
use super::http::{self, Client, Problem, refused};
use super::progress::Line;
use super::table::{bytes, table};

/// The pause between two requests for the state of the sites. The admin interface does not push changes, and an
/// operator is waiting.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a command waits without progress.
const PATIENCE: Duration = Duration::from_secs(30);

/// Let a tenant accept writes in several clusters, which exchange their changes
///
/// Each cluster's copy of the tenant is a site. docs/sites.md explains how concurrent writes merge.
#[derive(Debug, Args)]
pub(super) struct SiteCommand {
    #[command(flatten)]
    pub(super) target: Target,
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Make the tenant the first site, with its keys, and print the token for the others
    Create {
        /// Name of this site
        name: String,
        #[command(flatten)]
        urls: Urls,
        /// Use this token instead of a random one
        #[arg(long, value_name = "TOKEN", env = "QUORATE_SITE_TOKEN", hide_env_values = true)]
        site_token: Option<String>,
    },
    /// Add an empty tenant to existing sites, and copy their data
    Join {
        /// Name of this site
        name: String,
        #[command(flatten)]
        urls: Urls,
        /// Client address of the tenant at an existing site; may be repeated
        #[arg(long, value_name = "HOST:PORT", required = true, value_delimiter = ',')]
        via: Vec<String>,
        /// The token that 'quorate site create' has printed
        #[arg(long, value_name = "TOKEN", env = "QUORATE_SITE_TOKEN", hide_env_values = true)]
        site_token: String,
        /// Do not wait for the copy
        #[arg(long)]
        no_wait: bool,
    },
    /// Show lag, clocks and errors. Fails unless every peer is connected and copied, and the clocks agree
    Status,
    /// Compare all keys with each peer, and name those that differ. The sites keep serving
    Verify,
    /// Replace this site's addresses and credentials
    Set {
        #[command(flatten)]
        urls: Urls,
        /// Client address of another site whose addresses have changed, too; may be repeated
        #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
        via: Vec<String>,
    },
    /// Remove another site permanently. Its unsent writes are lost
    Remove {
        /// Name of that site
        name: String,
    },
    /// Pause writes until a peer has them all, then continue as an ordinary tenant with the same keys
    Leave {
        /// Do not wait. The other sites never get the unsent writes
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, Args)]
struct Urls {
    /// Where other sites reach this site's members. Use rediss:// for TLS. All sites must accept the same user and
    /// password
    #[arg(value_name = "redis://USER:PASSWORD@HOST:PORT", required = true)]
    urls: Vec<String>,
    /// Password of that user. With it, a URL may be redis://USER@HOST:PORT
    #[arg(long, value_name = "PASSWORD", env = "QUORATE_SITE_PASSWORD", hide_env_values = true)]
    site_password: Option<String>,
    /// Certificate authority of the sites (PEM); by default those of this system
    #[arg(long, value_name = "FILE")]
    site_cacert: Option<PathBuf>,
    /// Client certificate for the other sites (PEM)
    #[arg(long, value_name = "FILE", requires = "site_key")]
    site_cert: Option<PathBuf>,
    /// Its key (PEM)
    #[arg(long, value_name = "FILE", requires = "site_cert")]
    site_key: Option<PathBuf>,
}

impl Urls {
    fn reach(&self) -> Result<Reach, Problem> {
        let login = Login {
            of: "site",
            password: self.site_password.as_deref(),
            cacert: self.site_cacert.as_deref(),
            identity: self.site_cert.as_deref().zip(self.site_key.as_deref()),
        };
        login.with_urls(&self.urls).map(|(addresses, credentials)| Reach { addresses, credentials })
    }

    fn new_site(&self, name: &str, token: Option<&String>) -> Result<NewSite, Problem> {
        let Reach { addresses, credentials } = self.reach()?;
        Ok(NewSite { name: name.to_owned(), addresses, credentials, token: token.cloned().map(Token), via: Vec::new() })
    }
}

impl SiteCommand {
    pub(super) fn run(&self) -> Result<(), Problem> {
        let client = self.target.client_for_long_requests()?;
        let (site, summary): (SiteView, _) = match &self.action {
            Action::Create { name, urls, site_token } => {
                return self.create(&client, &urls.new_site(name, site_token.as_ref())?);
            }
            Action::Join { name, urls, via, site_token, no_wait } => {
                let new = NewSite { via: addresses(via)?, ..urls.new_site(name, Some(site_token))? };
                let joined = with_warnings(http::view(&client, client.post("/v1/site/join", &new)?)?);
                if *no_wait {
                    let summary = "Joined. Send clients here once 'quorate site status' succeeds.";
                    (joined, summary.to_owned())
                } else {
                    let mut site = wait_until(&client, SiteView::is_ready)?;
                    site.warnings = joined.warnings;
                    (site, "Joined and copied. Clients can use this site.".to_owned())
                }
            }
            Action::Status => return self.status(&client),
            Action::Verify => return self.verify(&client),
            Action::Set { urls, via } => {
                let reconnect = Reconnect { via: addresses(via)? };
                let site = with_warnings(http::view(&client, client.patch("/v1/site", &urls.reach()?)?)?);
                if !via.is_empty() {
                    client
                        .post("/v1/site/reconnect", &reconnect)
                        .inspect_err(|_| eprintln!("This site has its new addresses."))?;
                }
                (site, "Changed. The other sites learn the addresses when this site connects to them.".to_owned())
            }
            Action::Remove { name } => {
                let site = client.post("/v1/site/remove", &RemoveSite { name: name.clone() })?;
                (
                    http::view(&client, site)?,
                    format!("Removed {name}. If it still runs, run 'quorate site leave' there."),
                )
            }
            Action::Leave { force } => return self.leave(&client, *force),
        };
        if self.target.json {
            http::print_json(&json!(site));
        } else {
            println!("{summary}\n{}", describe(&site).trim_end());
        }
        Ok(())
    }

    fn create(&self, client: &Client, new: &NewSite) -> Result<(), Problem> {
        let mut created: Created = http::view(client, client.post("/v1/site", new)?)?;
        if !self.target.json {
            println!("Token: {}", created.token.0);
        }
        let mut warnings = with_warnings(created.site.clone()).warnings;

        // Unlike the status, a repeated request learns which key has stopped the recording.
        let (again, mut line) = (NewSite { token: Some(created.token.clone()), ..new.clone() }, Line::new());
        while created.site.state == "recording" {
            line.show(&progress_of(&created.site).unwrap_or_default());
            created.site = match client.post("/v1/site", &again) {
                Ok(answer) => with_warnings(http::view::<Created>(client, answer)?.site),
                Err(Problem::Refused(error)) if error.status < 500 => return Err(Problem::Refused(error)),
                Err(_) => wait_until(client, |site| site.state != "recording")?,
            };
            warnings.append(&mut created.site.warnings);
        }
        drop(line);
        created.site.warnings = warnings;

        if self.target.json {
            http::print_json(&json!(created));
            return Ok(());
        }
        let tenant = self.target.access.tenant.as_ref().map(|name| format!(" --tenant {name}")).unwrap_or_default();
        println!(
            "The tenant is now the site {}, with {} keys. Keep the token secret.",
            new.name, created.site.recorded_keys
        );
        println!("To add a site, run this with an empty tenant of another cluster:");
        println!("  quorate site join NAME URL... --via {} --site-token TOKEN{tenant}", new.addresses.join(","));
        Ok(())
    }

    fn status(&self, client: &Client) -> Result<(), Problem> {
        let site = fetch(client)?;
        if self.target.json {
            // As in 'follow status': a program reads the state itself, and gets one document.
            http::print_json(&json!(site));
            return Ok(());
        }
        let hint = "run 'quorate site create' or 'quorate site join'; for another tenant, pass --tenant NAME";
        let site = site.ok_or_else(|| refused("no_site", "the tenant is not a site".into(), hint))?;
        print!("{}", describe(&site));
        let (message, hint) = match site.state.as_str() {
            _ if site.is_ready() && site.peers.iter().all(|peer| peer.clock_error().is_none()) => return Ok(()),
            _ if site.is_ready() => {
                ("the clocks of the sites differ", "correct the wrong one: docs/runbook.md#quoratesiteclockskew")
            }
            state if state == "rolled-back" || site.peers.iter().any(PeerView::is_rolled_back) => (
                "the disks of a site went back to an earlier state, so the sites have diverged",
                "send no clients there, and replace that site: docs/runbook.md#quoratesiterolledback",
            ),
            "recording" => ("the site is still recording its keys", "other sites can join when it has finished"),
            "leaving" => {
                ("the site is leaving, and rejects writes", "if that was interrupted, run 'quorate site leave' again")
            }
            "removed" => (
                "the site was removed, and rejects writes",
                "run 'quorate site leave'; to join again, delete its keys afterwards. Sites that have removed each other \
                 continue separately",
            ),
            _ => (
                "not every peer is connected and copied",
                "the site keeps trying; if a peer is permanently lost, run 'quorate site remove NAME'",
            ),
        };
        Err(refused("not_ready", message.into(), hint))
    }

    fn verify(&self, client: &Client) -> Result<(), Problem> {
        /// A long comparison must outlast a failover.
        const ATTEMPTS: usize = 3;
        let (mut next, mut peers, mut line) = (Some(Cursor::default()), Vec::<Report>::new(), Line::new());
        let (mut failures, mut failure) = (0, None);
        while let Some(cursor) = next {
            let mut part: Report = match client.post("/v1/site/verify", &cursor) {
                Ok(answer) => http::view(client, answer)?,
                Err(problem) => {
                    failures += 1;
                    if failures == ATTEMPTS || matches!(&problem, Problem::Refused(error) if error.status < 500) {
                        failure = Some(problem);
                        break;
                    }
                    std::thread::sleep(Duration::from_secs(1));
                    continue;
                }
            };
            (next, failures) = (part.next.take(), 0);
            match peers.last_mut().filter(|all| all.peer == part.peer) {
                Some(all) => all.add(part),
                None => peers.push(part),
            }
            let Report { keys, peer, .. } = &peers[peers.len() - 1];
            line.show(&format!("compared {keys} keys with {peer}"));
        }
        line.end("");
        if self.target.json {
            // As for the status, a program gets one document.
            failure.map_or(Ok(()), Err)?;
            http::print_json(&json!({ "peers": peers }));
            return Ok(());
        }
        for report in &peers {
            println!("Compared {} keys with {}: {} differ.", report.keys, report.peer, report.different);
            report.examples.iter().for_each(|of| println!("  '{}' of database {} {}", of.key, of.db, of.problem));
        }
        let hint = "run 'quorate check' at each site to find a damaged member; then write these keys again";
        match failure {
            Some(problem) => Err(problem),
            None if peers.iter().all(|report| report.different == 0) => Ok(()),
            None => Err(refused("not_the_same", "the sites differ".into(), hint)),
        }
    }

    fn leave(&self, client: &Client, force: bool) -> Result<(), Problem> {
        let mut line = Line::new();
        line.show(if force { "leaving" } else { "writes pause until a peer has them all" });
        let answer = client.post("/v1/site/leave", &Leave { force })?;
        line.end("");
        if self.target.json {
            http::print_json(&answer);
            return Ok(());
        }
        println!("The tenant is no longer a site. It keeps its keys, and accepts writes.");
        for warning in answer["warnings"].as_array().into_iter().flatten() {
            println!("  WARNING     {}", warning.as_str().unwrap_or_default());
        }
        Ok(())
    }
}

/// The `HOST:PORT` in each value of `--via`.
fn addresses(via: &[String]) -> Result<Vec<String>, Problem> {
    let via: Result<_, _> = via.iter().map(|via| Url::parse(via).map(|url| url.address)).collect();
    via.map_err(|why| refused("bad_site", format!("invalid --via: {why}"), "nothing was changed"))
}

/// Prints its warnings at once, because the command may take long.
fn with_warnings(site: SiteView) -> SiteView {
    site.warnings.iter().for_each(|warning| eprintln!("Warning: {warning}."));
    site
}

/// The state of the site, if the tenant is one.
pub(super) fn fetch(client: &Client) -> Result<Option<SiteView>, Problem> {
    http::view(client, client.get("/v1/site")?)
}

/// Shows the progress until the site has reached a state. Errors are retried for a while, because leaders may change.
fn wait_until(client: &Client, has_reached: impl Fn(&SiteView) -> bool) -> Result<SiteView, Problem> {
    let (mut line, mut advanced_at, mut size) = (Line::new(), Instant::now(), 0);
    loop {
        let progress = match fetch(client) {
            Ok(Some(site)) if has_reached(&site) => return Ok(site),
            Ok(Some(site)) => {
                // Writes of other sites also change the size, so they count only while no peer fails.
                let progress = progress_of(&site);
                if std::mem::replace(&mut size, site.shadow_bytes) != site.shadow_bytes && progress.is_ok() {
                    advanced_at = Instant::now();
                }
                progress
            }
            Ok(None) => {
                let hint = "the leader may have changed: repeat the command to see the cause";
                return Err(refused("no_site", "the tenant is no longer a site; its keys are unchanged".into(), hint));
            }
            Err(problem) => Err(problem.to_string()),
        };
        let (Ok(text) | Err(text)) = progress;
        if advanced_at.elapsed() > PATIENCE {
            let hint = "the tenant stays a site and keeps trying: see 'quorate site status' at each site, and correct \
                        addresses or passwords with 'quorate site set'";
            return Err(refused("not_yet", format!("the site makes no progress: {text}"), hint));
        }
        line.show(&text);
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// What the site has achieved, or why it makes no progress.
fn progress_of(site: &SiteView) -> Result<String, String> {
    let failed = site.peers.iter().find_map(|peer| Some(format!("{}: {}", peer.name, peer.error.as_ref()?)));
    let waiting: Vec<_> = site.peers.iter().filter(|peer| !peer.is_connected()).map(|peer| &peer.name[..]).collect();
    let keys = format!("{} keys ({} of merge state)", site.recorded_keys, bytes(site.shadow_bytes));
    match (site.state.as_str(), failed) {
        ("recording", _) => Ok(format!("recorded {keys}")),
        ("active", Some(error)) => Err(error),
        ("active", None) => Ok(format!("copied {keys}; waiting for changes from {}", waiting.join(", "))),
        (state, _) => Err(format!("its state is '{state}'")),
    }
}

fn describe(site: &SiteView) -> String {
    let mut text = format!(
        "  site        {} ({})\n  state       {}\n  tombstones  {}\n  conflicts   {}\n",
        site.name,
        site.addresses.join(", "),
        if site.is_joining { "joining" } else { &site.state },
        site.tombstones,
        site.conflicts
    );
    if !site.removed.is_empty() {
        text += &format!("  removed     {}\n", site.removed.join(", "));
    }
    let row = |peer: &PeerView| {
        let more = if peer.backlog_keys >= BACKLOG_KEYS as u64 { "+" } else { "" };
        vec![
            peer.name.clone(),
            peer.state.clone(),
            peer.lag_ms.map_or("-".to_owned(), |lag| format!("{:.2} s", lag as f64 / 1e3)),
            peer.clock_skew_ms.map_or("-".to_owned(), |skew| format!("{:+.1} s", skew as f64 / 1e3)),
            format!("{}{more} keys", peer.backlog_keys),
            bytes(peer.sent_bytes),
            peer.addresses.join(", "),
        ]
    };
    if !site.peers.is_empty() {
        let rows: Vec<_> = site.peers.iter().map(row).collect();
        text += &format!("\n{}", table(&["peer", "state", "lag", "clock", "backlog", "sent", "addresses"], &rows));
    }
    for peer in &site.peers {
        text.extend(
            peer.error.iter().chain(&peer.clock_error()).map(|error| format!("  ERROR       {}: {error}\n", peer.name)),
        );
    }
    text
}
