//! The task that runs a tenant's link. On the leader of the primary shard, it follows the source:
//!
//! 1. `attempt` finds the nodes of the source. A link that scans continues in `crate::scan`.
//! 2. `psync` asks each master for its stream, as a replica does.
//! 3. `replica` loads the RDB files if the streams cannot be resumed, and commits them.
//! 4. `streams` applies the commands of all masters.
//!
//! The task keeps no state of its own. After any error, and on a new leader, it starts again from the link's replicated
//! state. On every member, it also keeps the local copy of the credentials current, for a link or a site.

mod attempt;
mod psync;
mod replica;
mod streams;

use std::sync::Arc;
use std::time::Duration;

use quorate_keyspace::{Link, LinkStep, level};
use tokio::time::sleep;

use self::attempt::follow_source;
use crate::cluster::keys_are_moving;
use crate::description::Description;
use crate::error::Error;
use crate::links::{FollowStatus, Links};
use crate::writer::{Writer, set_error};

/// The first pause before another attempt.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
/// The longest pause while the source is unreachable. Also the interval of the task's other duties.
const LONGEST_PAUSE: Duration = Duration::from_secs(2);
/// The longest pause before another load, which costs the source a fork.
const LONGEST_LOAD_PAUSE: Duration = Duration::from_secs(30);
/// Time after which an import without requests is discarded.
const ABANDONED_MS: u64 = 60_000;

/// The parts of the replicated state whose change restarts the task.
#[derive(PartialEq, Eq)]
struct Setup {
    link_id: Option<u64>,
    has_stopped: bool,
    site_credentials_id: Option<u64>,
}

impl Setup {
    fn of(links: &Links) -> Self {
        let link = links.link();
        Self {
            link_id: link.as_ref().map(|link| link.id),
            has_stopped: link.is_some_and(|link| !link.error.is_empty()),
            site_credentials_id: links.site_credentials_id(),
        }
    }
}

/// This member's role in the primary shard.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Leader,
    Follower,
}

/// What this member has to do next.
enum Duty {
    /// There is no link, and this member has the right credentials. Only a new [`Setup`] brings work.
    Nothing,
    FollowSource,
    /// End this import, whose client has gone.
    DiscardImport(Link),
    /// Get the credentials of the site and of this link, so that this member has them if it becomes the leader.
    FetchCredentials(Option<Link>),
}

impl Duty {
    fn of(links: &Links, link: Option<Link>, role: Role) -> Self {
        let Some(link) = link else {
            let has_right_credentials = links.credentials.stored_id() == links.site_credentials_id();
            return if has_right_credentials { Self::Nothing } else { Self::FetchCredentials(None) };
        };

        let is_idle = || links.primary.engine().now_ms() > link.changed_ms + ABANDONED_MS;
        match role {
            Role::Leader if link.follows && link.error.is_empty() => Self::FollowSource,
            Role::Leader if !link.follows && is_idle() => Self::DiscardImport(link),
            _ => Self::FetchCredentials(Some(link)),
        }
    }
}

/// Runs on every member, as long as the tenant is open.
pub async fn run(links: Arc<Links>) {
    let engine = links.primary.engine();
    let group = links.primary.group();
    let present_role = || if group.is_leader() { Role::Leader } else { Role::Follower };
    loop {
        let setup = Setup::of(&links);
        let role = present_role();
        tokio::select! {
            biased;
            () = engine.reconfigured().until(|| Setup::of(&links) != setup) => {}
            () = group.leadership().until(|| present_role() != role) => {}
            () = do_duties(&links, role) => {}
        }
        *links.follow_status.lock() = FollowStatus::default();
    }
}

/// Does this member's duties, with a pause after each. Never returns.
async fn do_duties(links: &Links, role: Role) {
    let mut pause = FIRST_PAUSE;
    loop {
        let link = links.link();
        remove_unused_credentials(links).await;

        match Duty::of(links, link, role) {
            Duty::Nothing => std::future::pending().await,
            Duty::FollowSource => {
                let Err(error) = follow_source(links).await;
                pause = end_attempt(links, pause);
                report_failure(links, error).await;
            }
            Duty::DiscardImport(link) => {
                tracing::warn!("discarding an import whose client has gone");
                let _ = Writer::of(&links.router, &link).attempt(&LinkStep::End).await;
            }
            Duty::FetchCredentials(link) => {
                if let Some(link) = link {
                    let _ = links.credentials_of(&link).await;
                }
                let _ = links.site_credentials().await;
                pause = LONGEST_PAUSE;
            }
        }
        sleep(pause).await;
    }
}

/// Deletes this member's credentials if neither the link nor the site uses them.
async fn remove_unused_credentials(links: &Links) {
    let is_used = |id| links.link().is_some_and(|link| link.id == id) || links.site_credentials_id() == Some(id);
    let has_unused = || links.credentials.stored_id().is_some_and(|id| !is_used(id));
    if !has_unused() {
        return;
    }

    // An operator may be about to commit a use of them. And this member may lag, or replay its log.
    let _changing = links.change_lock.lock().await;
    let latest = links.primary.latest_revision().await;
    let known = links.primary.engine().known(|view| view.revision());
    let is_current = latest.is_ok_and(|latest| latest <= known);
    if is_current && has_unused() {
        let _ = links.credentials.set(None).await;
    }
}

/// Records that an attempt to follow has ended. Returns the pause before the next one.
fn end_attempt(links: &Links, last_pause: Duration) -> Duration {
    let was_connected = links.follow_status.lock().disconnect();
    if !was_connected {
        return LONGEST_PAUSE.min(2 * last_pause);
    }

    let needs_load = links.link().is_some_and(|link| link.is_loading);
    if needs_load { LONGEST_LOAD_PAUSE.min(4 * last_pause) } else { FIRST_PAUSE }
}

/// Shows the error of an attempt to operators. A fatal error also stops the link.
async fn report_failure(links: &Links, error: Error) {
    let running_link = links.link().filter(|link| link.error.is_empty());
    let is_move = |text: &str| running_link.as_ref().is_some_and(|link| Description::of(link).is_caused_by_move(text));

    let link_error = match error {
        // The keyspace has stopped the load at a key that moves. An empty error undoes that.
        Error::Fatal(text) if is_move(&text) => {
            show_error(links, format!("{text}; {}", keys_are_moving()));
            String::new()
        }
        Error::Fatal(text) => {
            show_error(links, text.clone());
            text
        }
        temporary => return show_error(links, temporary.to_string()),
    };

    if let Some(link) = running_link {
        let failed_shard = if links.router.level() >= level::ROUTED_LINKS { Link::BETWEEN_COMMANDS } else { 0 };
        let _ = set_error(&links.router, Link { error: link_error, failed_shard, ..link }).await;
    }
}

/// Puts an error into the link's status, and logs it unless it repeats the last one.
fn show_error(links: &Links, text: String) {
    let previous = links.follow_status.lock().error.replace(text.clone());
    if previous.as_ref() != Some(&text) {
        tracing::warn!(error = %text, "the link does not proceed");
    }
}
