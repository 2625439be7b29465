//! What operators do with a site: create, join, inspect, change and leave. All of it runs on the leader.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_keyspace::colocation::check_rules;
use quorate_keyspace::sites::{Cursor, Reply, Site, Sites, Step};
use quorate_keyspace::steps::{self, StepReply};
use quorate_keyspace::{CmdError, View, level};
use quorate_raft::blocking;
use quorate_shard::shard::executor::Unit;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use crate::address::{Credentials, host_of};
use crate::error::{Error, Result, shown};
use crate::links::Links;
use crate::peer::{Peer, REPLY_TIMEOUT, SenderStatus};
use crate::state::link_id;

/// The backlog is counted up to this number of keys.
pub const BACKLOG_KEYS: usize = 10_000;
/// A peer whose last round is older does not count as connected.
const SILENCE_MS: u64 = 10_000;
/// How long a new group may take to reach its feature level.
const LEVEL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long `create` records keys before it returns. The leader continues with the rest.
const RECORD_FOR: Duration = Duration::from_secs(2);
/// How long `join` retries, and its pause between two attempts.
const JOIN_FOR: Duration = Duration::from_secs(10);
const JOIN_PAUSE: Duration = Duration::from_millis(200);
/// How long `leave` waits until a peer has all writes.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// The secret that all sites of a tenant share.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Token(pub String);

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Token")
    }
}

/// A request about the tenant's site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SiteRequest {
    /// Its state.
    Status,
    /// Become the first site.
    Create(NewSite),
    /// Join existing sites.
    Join(NewSite),
    /// Replace its addresses and credentials.
    Set(Reach),
    /// Remove another site.
    Remove(RemoveSite),
    /// Become an ordinary tenant.
    Leave(Leave),
}

/// A site that is about to be created, or to join.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NewSite {
    /// Its name.
    pub name: String,
    /// `HOST:PORT` at which other sites reach its members.
    pub addresses: Vec<String>,
    /// How it logs in at the other sites.
    pub credentials: Credentials,
    /// The token. The first site gets a random one by default.
    pub token: Option<Token>,
    /// To join: `HOST:PORT` of some members of an existing site.
    pub via: Vec<String>,
}

/// New addresses and credentials of a site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Reach {
    /// See [`NewSite::addresses`].
    pub addresses: Vec<String>,
    /// See [`NewSite::credentials`].
    pub credentials: Credentials,
}

/// Which site to remove.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RemoveSite {
    /// Its name.
    pub name: String,
}

/// How a site leaves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Leave {
    /// Do not wait until a peer has all writes.
    pub force: bool,
}

/// The result of [`Links::create_site`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Created {
    /// Other sites need it to join.
    pub token: Token,
    /// The new site.
    pub site: SiteView,
}

/// The state of a site, for operators.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SiteView {
    /// Its name.
    pub name: String,
    /// Its id.
    pub id: u16,
    /// Where other sites reach it.
    pub addresses: Vec<String>,
    /// `recording`, `active`, `leaving` or `removed`.
    pub state: String,
    /// The keys that have a shadow, including deleted ones that wait for collection.
    pub recorded_keys: u64,
    /// The estimated memory of the shadows.
    pub shadow_bytes: u64,
    /// Deleted elements that wait until all peers have acknowledged them.
    pub tombstones: u64,
    /// Concurrent writes that merges have found.
    pub conflicts: u64,
    /// The age of the time before which all writes have arrived. Unknown until every peer has sent a round.
    pub horizon_age_ms: Option<u64>,
    /// The names of removed sites.
    pub removed: Vec<String>,
    /// The other sites, ordered by name.
    pub peers: Vec<PeerView>,
}

/// Another site, as this one sees it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PeerView {
    /// Its name.
    pub name: String,
    /// Its id.
    pub id: u16,
    /// Where this site reaches it.
    pub addresses: Vec<String>,
    /// `connecting`, `copying` or `connected`; `unknown` on a member that does not lead.
    pub state: String,
    /// The age of its last complete round here. Unknown before the first.
    pub lag_ms: Option<u64>,
    /// The keys with changes that it has not acknowledged, at most [`BACKLOG_KEYS`]. Only the leader counts them.
    pub backlog_keys: u64,
    /// The bytes that this process has sent to it.
    pub sent_bytes: u64,
    /// Why changes do not flow.
    pub error: Option<String>,
}

impl SiteView {
    /// Whether clients can use the site: it accepts writes, and exchanges changes with all peers.
    pub fn is_ready(&self) -> bool {
        self.state == "active" && self.peers.iter().all(PeerView::is_connected)
    }
}

impl PeerView {
    /// Whether both sites have copied each other, and changes flow in both directions.
    pub fn is_connected(&self) -> bool {
        self.state == "connected"
    }

    fn of(site: &Site, cursor: Cursor, sender: SenderStatus, now_ms: u64) -> Self {
        let lag_ms = age(cursor.time_ms, now_ms);
        let is_copied = cursor.revision > 0 && cursor.ack > 0;
        // A long first round is no silence, nor is a peer whose clock is behind.
        let has_advanced = sender.advanced_at.is_some_and(|at| at.elapsed() < Duration::from_millis(SILENCE_MS));
        let is_silent = !has_advanced && lag_ms.is_some_and(|lag| lag > SILENCE_MS);
        let state = match () {
            () if !sender.is_connected || is_silent => "connecting",
            () if !is_copied || lag_ms.is_none() => "copying",
            () => "connected",
        };
        let silence = "its changes arrive late or not at all: run 'quorate site status' there";
        Self {
            name: site.name.clone(),
            id: site.id,
            addresses: addresses_of(site),
            state: state.to_owned(),
            lag_ms,
            backlog_keys: 0,
            sent_bytes: sender.sent_bytes,
            error: sender.error.or_else(|| is_silent.then(|| silence.to_owned())),
        }
    }
}

/// The age of a time, unless that is still 0.
fn age(time_ms: u64, now_ms: u64) -> Option<u64> {
    (time_ms > 0).then(|| now_ms.saturating_sub(time_ms))
}

fn addresses_of(site: &Site) -> Vec<String> {
    site.addresses.iter().map(|address| shown(address.as_bytes())).collect()
}

fn refused<T>(text: impl Into<String>) -> Result<T> {
    Err(Error::Fatal(text.into()))
}

fn no_site() -> Error {
    Error::Fatal("the tenant is not a site: run 'quorate site create' or 'quorate site join'".into())
}

/// The error does not quote them, because a URL may contain a password.
fn check_addresses(addresses: &[String], what: &str) -> Result<()> {
    let are_valid = (1..=32).contains(&addresses.len()) && addresses.iter().all(|address| host_of(address).is_some());
    if are_valid { Ok(()) } else { refused(format!("{what} needs 1 to 32 addresses, each as HOST:PORT")) }
}

impl NewSite {
    fn check(&self) -> Result<()> {
        let is_plain = |text: &str| text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        if !(1..=64).contains(&self.name.len()) || !is_plain(&self.name) {
            return refused("the name of a site needs 1 to 64 letters, digits, '-', '_' or '.'");
        }
        if self.token.as_ref().is_some_and(|Token(token)| !(16..=128).contains(&token.len()) || !is_plain(token)) {
            return refused(
                "a token has 16 to 128 letters, digits, '-', '_' or '.': use the one that 'site create' printed",
            );
        }
        check_addresses(&self.addresses, "a site")
    }

    /// Whether an earlier attempt of this request has made the tenant this site.
    fn describes(&self, sites: &Sites) -> bool {
        let is_same = |own: &Site| own.name == self.name && own.addresses == self.addresses && !own.is_removed;
        sites.get(sites.own()).is_some_and(is_same)
            && self.token.as_ref().is_none_or(|token| sites.has_token(token.0.as_bytes()))
    }
}

impl Links {
    /// The state of the site, if the tenant is one. Only the leader knows the state of the connections, and counts the backlog.
    pub async fn site(&self) -> Option<SiteView> {
        let mut site = self.site_without_backlog()?;
        if !self.executor.group().is_leader() {
            return Some(site);
        }
        let view = self.executor.engine().current();
        // After a restart, this can visit all keys.
        let count = move || {
            site.peers.iter_mut().for_each(|peer| peer.backlog_keys = view.backlog(peer.id, BACKLOG_KEYS) as u64);
            site
        };
        blocking(count).await.ok()
    }

    /// The part of [`Links::site`] that takes constant time.
    pub fn site_without_backlog(&self) -> Option<SiteView> {
        let (engine, sites) = (self.executor.engine(), self.sites()?);
        let (counts, now_ms, own) = (engine.known(View::site_counts), engine.now_ms(), sites.get(sites.own())?);
        let mut peers = Vec::new();
        for peer in sites.peers() {
            let sender = self.senders.lock().get(&peer.id).cloned().unwrap_or_default();
            peers.push(PeerView::of(peer, sites.cursor(peer.id).unwrap_or_default(), sender, now_ms));
        }
        peers.sort_by(|one, other| one.name.cmp(&other.name));
        if !self.executor.group().is_leader() {
            peers.iter_mut().for_each(|peer| (peer.state, peer.error) = ("unknown".to_owned(), None));
        }
        let state = match () {
            () if sites.is_removed() => "removed",
            () if sites.is_paused() => "leaving",
            () if counts.is_recording => "recording",
            () => "active",
        };
        Some(SiteView {
            name: own.name.clone(),
            id: own.id,
            addresses: addresses_of(own),
            state: state.to_owned(),
            recorded_keys: counts.shadows,
            shadow_bytes: counts.shadow_bytes,
            tombstones: counts.tombstones,
            conflicts: counts.conflicts,
            horizon_age_ms: age(sites.horizon_ms(now_ms), now_ms),
            removed: sites.list().iter().filter(|site| site.is_removed).map(|site| site.name.clone()).collect(),
            peers,
        })
    }

    /// Records the keys that the first site had before, for about this time. The caller holds [`Links::recording`].
    pub(crate) async fn record(&self, time: Duration) -> Result<()> {
        let began = Instant::now();
        while self.executor.engine().known(|view| view.site_counts().is_recording) {
            self.site_step(Step::Record).await?;
            if began.elapsed() >= time {
                break;
            }
        }
        Ok(())
    }

    /// Commits a step. A refusal becomes an error.
    pub(crate) async fn site_step(&self, step: Step<'_>) -> Result<Reply> {
        let reply = self.executor.commit(Unit::of_member(step.encode())).await?.concat();
        match Reply::decode(&reply) {
            Some(Reply::Refused(error)) => refused(error.reason()),
            Some(reply) => Ok(reply),
            None => Err(Error::Temporary(shown(&reply))),
        }
    }

    /// The sites with all committed changes.
    async fn latest_sites(&self) -> Result<Option<Sites>> {
        self.executor.until_applied(self.executor.latest_revision().await?).await;
        Ok(self.sites())
    }

    /// Checks that the tenant can become this site. Returns its sites if it has become that site already.
    async fn prepare(&self, new: &NewSite) -> Result<Option<Sites>> {
        new.check()?;
        let engine = self.executor.engine();
        if timeout(LEVEL_TIMEOUT, engine.progress().until(|| engine.level() >= level::SITES)).await.is_err() {
            return refused("not all members run a version that supports sites: upgrade them");
        }
        match self.latest_sites().await? {
            Some(sites) if new.describes(&sites) => Ok(Some(sites)),
            Some(_) => {
                refused("the tenant is a site already: change it with 'quorate site set', or run 'quorate site leave'")
            }
            None if self.link().is_some_and(|link| link.follows || link.is_loading) => refused(
                "the tenant imports data or follows a source: finish the import, or run 'quorate follow promote'",
            ),
            None if self.router.routes().is_some() => {
                refused("a site can have only one shard: merge them with 'quorate tenant set NAME --shards 1'")
            }
            None => Ok(None),
        }
    }

    /// Stores credentials, and commits the step that names their id. If that step is refused, the former ones stay.
    async fn step_with<'a>(&self, credentials: &Credentials, step: impl FnOnce(u64) -> Step<'a>) -> Result<()> {
        if *credentials == Credentials::default() {
            return self.site_step(step(0)).await.map(drop);
        }
        let (id, former) = (link_id(self.tenant.env.random()), self.credentials.held());
        self.credentials.set(Some((id, credentials.clone()))).await?;
        let done = self.site_step(step(id)).await;
        if done.as_ref().is_err_and(|error| !error.is_unknown()) {
            self.credentials.set(former).await?;
        }
        done.map(drop)
    }

    fn new_entry(&self, new: &NewSite) -> Site {
        let id = (self.tenant.env.random() % u64::from(u16::MAX)) as u16 + 1;
        Site { id, name: new.name.clone(), addresses: new.addresses.clone(), ..Site::default() }
    }

    /// Makes the tenant the first site. It may still be recording its keys when this returns. Repeating the request returns the
    /// same token, and waits for more keys.
    ///
    /// # Errors
    /// If the tenant is another site, or has a link, several shards, a stream or an oversized element.
    pub async fn create_site(&self, new: NewSite) -> Result<Created> {
        let _recording = self.recording.lock().await;
        let changing = self.changing.lock().await;
        if !new.via.is_empty() {
            return refused("the first site needs no 'via': to join other sites, run 'quorate site join'");
        }
        let token = match self.prepare(&new).await? {
            Some(sites) => String::from_utf8_lossy(sites.token()).into_owned(),
            None => {
                let (env, site) = (&self.tenant.env, self.new_entry(&new));
                let random = || format!("{:016x}{:016x}", env.random(), env.random());
                let text = new.token.clone().map_or_else(random, |token| token.0);
                let (token, own, list) = (text.as_bytes(), site.id, vec![site]);
                self.step_with(&new.credentials, |credentials| Step::Begin { token, own, credentials, list }).await?;
                tracing::info!(site = %new.name, "the tenant is now the first site");
                text
            }
        };
        drop(changing);
        if let Err(error @ Error::Fatal(_)) = self.record(RECORD_FOR).await {
            return Err(error);
        }
        Ok(Created { token: Token(token), site: self.site().await.ok_or_else(no_site)? })
    }

    /// Adds the tenant to existing sites. The senders copy the data afterwards.
    ///
    /// # Errors
    /// If the tenant is not empty, or the other site is unreachable or refuses.
    pub async fn join_sites(&self, new: NewSite) -> Result<SiteView> {
        let _changing = self.changing.lock().await;
        let Some(Token(token)) = &new.token else {
            return refused("joining needs the token that 'site create' printed");
        };
        check_addresses(&new.via, "'via'")?;
        if self.prepare(&new).await?.is_none() {
            if self.executor.engine().known(View::keys) > 0 {
                return refused("the tenant is not empty, so it cannot join: delete its keys with FLUSHALL");
            }
            let (own, list, rules) = self.enlist(&new, token.as_bytes()).await?;
            let begin = async {
                check_rules(&rules).map_err(Error::Fatal)?;
                if let StepReply::Refused(reply) = self.executor.step(&steps::Step::Colocate(rules)).await?
                    && let Some(error) = CmdError::of_reply(&reply)
                {
                    return refused(format!("cannot copy the colocation rules: {}", error.reason()));
                }
                let token = token.as_bytes();
                self.step_with(&new.credentials, |credentials| Step::Begin { token, own, credentials, list }).await
            };
            begin.await.map_err(|error| half_joined(&error, &new.name))?;
            tracing::info!(site = %new.name, "the tenant has joined other sites");
        }
        self.site().await.ok_or_else(no_site)
    }

    /// Asks an existing site to add this one. Returns the own id, the list of sites, and the colocation rules.
    async fn enlist(&self, new: &NewSite, token: &[u8]) -> Result<(u16, Vec<Site>, Vec<String>)> {
        let (began, databases) = (Instant::now(), self.executor.engine().known(View::databases));
        let (mut site, mut attempts, mut may_be_listed) = (self.new_entry(new), 0, false);
        loop {
            let error = match Peer::open(&new.via[attempts % new.via.len()], &new.credentials, token).await {
                Ok(mut peer) => match peer.join(&site, databases).await {
                    Ok((list, rules)) => return Ok((site.id, list, rules)),
                    Err(Error::Fatal(text)) if text.contains("its random id was used before") => {
                        site = self.new_entry(new);
                        Error::Temporary(text)
                    }
                    Err(error) => {
                        let has_no_outcome = !error.to_string().contains(" replies: ") || error.is_unknown();
                        may_be_listed |= has_no_outcome;
                        error
                    }
                },
                // A wrong address or password fails at once, when each address has had its turn.
                Err(error) if attempts + 1 >= new.via.len() && !may_be_listed => {
                    return Err(Error::Temporary(format!("{error}; nothing was changed")));
                }
                Err(error) => error,
            };
            if matches!(error, Error::Fatal(_)) || began.elapsed() > JOIN_FOR {
                return Err(if may_be_listed { half_joined(&error, &new.name) } else { error });
            }
            attempts += 1;
            sleep(JOIN_PAUSE).await;
        }
    }

    /// Replaces the addresses and the credentials of this site.
    ///
    /// # Errors
    /// If the tenant is no site.
    pub async fn set_site(&self, Reach { addresses, credentials }: Reach) -> Result<SiteView> {
        check_addresses(&addresses, "a site")?;
        let _changing = self.changing.lock().await;
        self.latest_sites().await?.ok_or_else(no_site)?;
        self.step_with(&credentials, |credentials| Step::Set { addresses, credentials }).await?;
        tracing::info!("replaced the addresses and the credentials of the site");
        self.site().await.ok_or_else(no_site)
    }

    /// Removes another site permanently.
    ///
    /// # Errors
    /// If no other site has this name.
    pub async fn remove_site(&self, RemoveSite { name }: RemoveSite) -> Result<SiteView> {
        let _changing = self.changing.lock().await;
        let sites = self.latest_sites().await?.ok_or_else(no_site)?;
        let named = || sites.list().iter().filter(|site| site.name == name);
        // Two sites have the same name if they have joined through different sites at once.
        match named().find(|site| !site.is_removed && site.id != sites.own()) {
            _ if sites.is_removed() => return refused("this site was removed itself: run the command at another site"),
            Some(site) => drop(self.site_step(Step::Remove(site.id)).await?),
            None if named().any(|site| site.id == sites.own()) => {
                return refused("a site cannot remove itself: run 'quorate site leave'");
            }
            None if named().next().is_some() => {}
            None => return refused("no site has this name: 'quorate site status' lists them"),
        }
        tracing::info!(site = %name, "removed a site");
        self.site().await.ok_or_else(no_site)
    }

    /// Makes the tenant an ordinary one, which keeps its keys. Returns warnings.
    ///
    /// # Errors
    /// If no peer confirms the last writes in time. The site then accepts writes again.
    pub async fn leave_sites(&self, Leave { force }: Leave) -> Result<Vec<String>> {
        // The senders cannot fetch credentials while the lock is held.
        let credentials = self.site_credentials().await.unwrap_or_default();
        let _changing = self.changing.lock().await;
        let mut sites = self.latest_sites().await?.ok_or_else(no_site)?;
        if !sites.is_removed() {
            if !force {
                self.deliver().await?;
            }
            self.site_step(Step::Remove(sites.own())).await?;
            sites = self.sites().ok_or_else(no_site)?;
        }
        let mut farewells = Vec::new();
        for site in sites.list().iter().filter(|site| !site.is_removed) {
            for address in &site.addresses {
                farewells.push(timeout(REPLY_TIMEOUT, announce_removal(&sites, site.id, address, &credentials)));
            }
        }
        let answers = join_all(farewells).await;
        let is_known = answers.is_empty() || answers.iter().any(|answer| matches!(answer, Ok(true)));
        self.site_step(Step::Leave).await?;
        let name = sites.get(sites.own()).map_or("", |own| &own.name);
        tracing::info!(site = name, "the tenant has left its sites");
        let warning =
            format!("no other site has confirmed the removal: run 'quorate site remove {name}' at one of them");
        Ok(Vec::from_iter((!is_known).then_some(warning)))
    }

    /// Pauses writes, and waits until a peer has them all.
    async fn deliver(&self) -> Result<()> {
        let engine = self.executor.engine();
        self.site_step(Step::Pause(true)).await?;
        let has_delivered = || engine.known(|view| view.sites().is_none_or(Sites::has_delivered));
        if timeout(DELIVERY_TIMEOUT, engine.progress().until(has_delivered)).await.is_ok() {
            return Ok(());
        }
        self.site_step(Step::Pause(false)).await?;
        Err(Error::Temporary(format!(
            "no peer has confirmed this site's last writes within {} s. The site stays, and accepts writes again. See 'quorate \
             site status'; with --force, the site leaves without sending them",
            DELIVERY_TIMEOUT.as_secs()
        )))
    }
}

/// Sends a list in which this site is removed. Returns whether the peer knows of the removal now.
async fn announce_removal(sites: &Sites, to: u16, address: &str, credentials: &Credentials) -> bool {
    let Ok(mut peer) = Peer::open(address, credentials, sites.token()).await else { return false };
    matches!(peer.hello(sites.own(), to, sites.list()).await, Ok(Reply::List(_) | Reply::Removed))
}

/// The error of a join that the other site may have recorded.
fn half_joined(error: &Error, name: &str) -> Error {
    Error::Temporary(format!(
        "{error}. The other sites may list '{name}' already. Unless 'quorate site status' shows that this tenant has joined, \
         run 'quorate site remove {name}' there, and join again"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_connected_only_while_changes_flow_both_ways() {
        let (site, now) = (Site { id: 2, name: "us".into(), ..Site::default() }, 100_000);
        for (is_connected, revision, ack, time_ms, state, has_error) in [
            (false, 5, 5, now, "connecting", false),
            (true, 0, 0, 0, "copying", false),
            (true, 5, 0, now, "copying", false),
            (true, 5, 5, now + 30, "connected", false),
            (true, 5, 5, now - SILENCE_MS - 1, "connecting", true),
        ] {
            let sender = SenderStatus { is_connected, ..SenderStatus::default() };
            let peer = PeerView::of(&site, Cursor { revision, ack, time_ms }, sender, now);
            assert_eq!((&peer.state[..], peer.error.is_some()), (state, has_error), "{peer:?}");
            assert_eq!(peer.lag_ms.is_some(), time_ms > 0);
        }
    }

    #[test]
    fn a_peer_with_a_slow_clock_is_connected_while_its_rounds_arrive() {
        let mut sender = SenderStatus { is_connected: true, ..SenderStatus::default() };
        let states = [5, 5, 6].map(|revision| {
            let cursor = Cursor { revision, ack: 1, time_ms: 1 };
            sender.observe(cursor);
            PeerView::of(&Site::default(), cursor, sender.clone(), 10 * SILENCE_MS).is_connected()
        });
        assert_eq!(states, [false, false, true]);
    }

    #[test]
    fn a_request_is_checked_without_showing_its_secrets() {
        let (token, addresses) = (Some(Token("secret-secret-secret".into())), vec!["eu1:7100".into()]);
        let credentials = Credentials { password: Some("secret".into()), ..Credentials::default() };
        let good = NewSite { name: "eu".into(), addresses, credentials, token, via: Vec::new() };
        assert_eq!(good.check(), Ok(()));
        assert!(!format!("{good:?}").contains("secret"));
        for bad in [
            NewSite { name: "e,u".into(), ..good.clone() },
            NewSite { name: String::new(), ..good.clone() },
            NewSite { addresses: Vec::new(), ..good.clone() },
            NewSite { addresses: vec!["sync:secret@eu1:7100".into()], ..good.clone() },
            NewSite { token: Some(Token("secret".into())), ..good.clone() },
        ] {
            assert!(!bad.check().unwrap_err().to_string().contains("secret"));
        }
    }
}
