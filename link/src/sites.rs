//! What operators do with a site: create, join, change and leave. All of it runs on the leader of the primary shard.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use quorate_keyspace::colocation::check_rules;
use quorate_keyspace::sites::{Reply, Site, Sites, Step};
use quorate_keyspace::steps::{self, StepReply};
use quorate_keyspace::{ALL_BUCKETS, CmdError, View, level};
use quorate_shard::shard::executor::{Executor, Unit};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use crate::address::{Credentials, host_of};
use crate::error::{Error, Result, shown};
use crate::links::Links;
use crate::peer::{Peer, REPLY_TIMEOUT};
pub use crate::site_status::{BACKLOG_KEYS, Counted, PeerView, SiteView};
use crate::state::link_id;

/// How long a new group may take to reach its feature level.
const LEVEL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long `create` records keys before it returns. The leader continues with the rest.
const RECORD_FOR: Duration = Duration::from_secs(2);
/// How long `join` retries.
const JOIN_FOR: Duration = Duration::from_secs(10);
/// The pause between two attempts to join. The other site is another cluster, so nothing signals that it is ready.
const JOIN_PAUSE: Duration = Duration::from_millis(200);
/// How long `leave` waits until a peer has all writes.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(20);
/// The pause between two checks of that delivery. Each check needs the latest state of all shards, whose leaders may be
/// other members.
const CHECK_PAUSE: Duration = Duration::from_millis(100);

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
    /// Compare some keys with a peer.
    Verify(crate::site_verify::Cursor),
    /// Exchange addresses with a peer that has moved.
    Reconnect(Reconnect),
}

/// Where to find peers whose listed addresses no longer work.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Reconnect {
    /// `HOST:PORT` of some of their members.
    pub via: Vec<String>,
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

fn refused<T>(text: impl Into<String>) -> Result<T> {
    Err(Error::Fatal(text.into()))
}

fn unless_refused(reply: &[u8]) -> Result<Reply> {
    match Reply::decode(reply) {
        Some(Reply::Refused(error)) => refused(error.reason()),
        Some(reply) => Ok(reply),
        None => Err(Error::Temporary(shown(reply))),
    }
}

/// Whether each bucket is in one of these shards, in a state that passes a test.
fn holds_everywhere(shards: &[Arc<Executor>], test: fn(&View) -> bool) -> bool {
    let passed = |view: &View| if test(view) { view.layout().buckets } else { 0 };
    shards.iter().fold(0, |all, shard| all | shard.engine().known(passed)) == ALL_BUCKETS
}

async fn record_shard(shard: &Executor, deadline: Instant) -> Result<()> {
    let mut is_recording = shard.engine().known(|view| view.site_counts().is_recording);
    while is_recording {
        let reply = shard.commit(Unit::of_member(Step::Record.encode())).await;
        let reply = reply.map_err(|error| Error::Temporary(error.to_string()))?;
        is_recording = unless_refused(&reply.concat())? != Reply::Done && Instant::now() < deadline;
    }
    shard.until_applied(shard.acknowledged()).await;
    Ok(())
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
    /// Records the keys that the first site had before, for about this time. Returns whether all have a shadow now. The
    /// caller holds [`Links::recording`].
    pub(crate) async fn record(&self, time: Duration) -> Result<bool> {
        let deadline = Instant::now() + time;
        let shards = self.latest_shards().await?;
        let done = try_join_all(Vec::from_iter(shards.iter().map(|shard| record_shard(shard, deadline)))).await;
        // No shard of several may end the site alone. Nobody can have joined yet.
        if matches!(done, Err(Error::Fatal(_))) && self.sites().is_some_and(|sites| sites.list().len() == 1) {
            self.site_step(Step::Leave).await?;
        }
        done.map(|_| holds_everywhere(&shards, |view| view.sites().is_some() && !view.site_counts().is_recording))
    }

    /// Commits a step in all shards. A refusal becomes an error.
    pub(crate) async fn site_step(&self, step: Step<'_>) -> Result<Reply> {
        unless_refused(&self.router.change_site(&step).await?)
    }

    /// The shards with buckets, once this member knows their committed changes.
    async fn latest_shards(&self) -> Result<Vec<Arc<Executor>>> {
        async fn catch_up(shard: Arc<Executor>) -> Result<Arc<Executor>> {
            let latest = shard.catch_up().await?;
            if shard.engine().known(View::revision) < latest {
                return Err(Error::Temporary(format!(
                    "this member lags behind shard {}: try again",
                    shard.group().id()
                )));
            }
            Ok(shard)
        }
        try_join_all(self.router.owners(ALL_BUCKETS).into_iter().map(catch_up)).await
    }

    /// The sites with all committed changes.
    async fn latest_sites(&self) -> Result<Option<Sites>> {
        self.executor.catch_up().await?;
        Ok(self.sites())
    }

    /// Checks that the tenant can become this site. Returns its sites if it has become that site already.
    async fn prepare(&self, new: &NewSite) -> Result<Option<Sites>> {
        new.check()?;
        for shard in self.router.owners(ALL_BUCKETS).iter().chain([&self.executor]) {
            let engine = shard.engine();
            if timeout(LEVEL_TIMEOUT, engine.progress().until(|| engine.level() >= level::SITES)).await.is_err() {
                return Err(self.level_error("sites"));
            }
        }
        match self.latest_sites().await? {
            Some(sites) if new.describes(&sites) => Ok(Some(sites)),
            Some(_) => {
                refused("the tenant is a site already: change it with 'quorate site set', or run 'quorate site leave'")
            }
            None if self.link().is_some_and(|link| link.follows || link.is_loading) => refused(
                "the tenant imports data or follows a source: finish the import, or run 'quorate follow promote'",
            ),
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

    /// Makes the tenant the first site. It may still be recording its keys when this returns. Repeating the request
    /// returns the same token, and waits for more keys.
    ///
    /// # Errors
    /// If the tenant is another site, or has a link or an oversized element.
    pub async fn create_site(&self, new: NewSite) -> Result<Created> {
        let _recording = self.recording.lock().await;
        let changing = self.changing.lock().await;
        if !new.via.is_empty() {
            return refused("the first site needs no 'via': to join other sites, run 'quorate site join'");
        }
        let mut warnings = Vec::new();
        let token = match self.prepare(&new).await? {
            Some(sites) => String::from_utf8_lossy(sites.token()).into_owned(),
            None => {
                warnings.extend(self.check_room().await?.inspect(|warning| tracing::warn!("{warning}")));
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

        let mut site = self.site().await.ok_or_else(no_site)?;
        if site.state != "recording" {
            warnings.extend(self.check_addresses().await);
        }
        site.warnings = warnings;
        Ok(Created { token: Token(token), site })
    }

    /// The site with warnings about its addresses. The caller must not hold [`Links::changing`].
    async fn checked_site(&self) -> Result<SiteView> {
        let warnings = self.check_addresses().await;
        Ok(SiteView { warnings, ..self.site().await.ok_or_else(no_site)? })
    }

    /// Adds the tenant to existing sites. The senders copy the data afterwards.
    ///
    /// # Errors
    /// If the tenant is not empty, or the other site is unreachable or refuses.
    pub async fn join_sites(&self, new: NewSite) -> Result<SiteView> {
        let changing = self.changing.lock().await;
        let Some(Token(token)) = &new.token else {
            return refused("joining needs the token that 'site create' printed");
        };
        check_addresses(&new.via, "'via'")?;
        if self.prepare(&new).await?.is_none() {
            if self.latest_shards().await?.iter().any(|shard| shard.engine().known(View::keys) > 0) {
                return refused("the tenant is not empty, so it cannot join: delete its keys with FLUSHALL");
            }
            let (own, list, rules) = self.enlist(&new, token.as_bytes()).await?;
            if self.router.routes().is_some() && self.router.colocation().rules() != rules {
                let error = Error::Fatal(format!(
                    "the sites have the colocation rules {rules:?}, and a tenant with several shards must have them before it \
                     joins: set them with 'quorate tenant set NAME --colocate RULE', and join again"
                ));
                let list = Vec::from_iter(
                    list.into_iter().map(|site| Site { is_removed: site.is_removed || site.id == own, ..site }),
                );
                let is_undone = announce_removal(own, &list, token.as_bytes(), &new.credentials).await;
                return Err(if is_undone { error } else { half_joined(&error, &new.name) });
            }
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
        drop(changing);
        self.checked_site().await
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
        let changing = self.changing.lock().await;
        self.latest_sites().await?.ok_or_else(no_site)?;
        self.step_with(&credentials, |credentials| Step::Set { addresses, credentials }).await?;
        tracing::info!("replaced the addresses and the credentials of the site");
        drop(changing);
        self.checked_site().await
    }

    /// Exchanges the lists of sites with the peers at these addresses. If two sites have moved, neither finds the other
    /// by itself.
    ///
    /// # Errors
    /// If no peer answers at one of them.
    pub async fn reconnect_sites(&self, Reconnect { via }: Reconnect) -> Result<SiteView> {
        check_addresses(&via, "'via'")?;
        let credentials = self.site_credentials().await?;
        for address in &via {
            let sites = self.latest_sites().await?.ok_or_else(no_site)?;
            let mut peer = Peer::open(address, &credentials, sites.token()).await?;

            // Only the site with the right id accepts the request.
            let mut answer = Err(Error::Fatal("this site has no peers".into()));
            for site in sites.peers() {
                answer = match peer.hello(sites.own(), site.id, sites.list()).await? {
                    Reply::List(list) => Ok(Step::Hello { from: site.id, list }),
                    other => Err(peer.unexpected(&other)),
                };
                if answer.is_ok() {
                    break;
                }
            }
            self.site_step(answer?).await?;
        }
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
        let is_known = announce_removal(sites.own(), sites.list(), sites.token(), &credentials).await;
        self.site_step(Step::Leave).await?;
        let name = sites.get(sites.own()).map_or("", |own| &own.name);
        tracing::info!(site = name, "the tenant has left its sites");
        let warning =
            format!("no other site has confirmed the removal: run 'quorate site remove {name}' at one of them");
        Ok(Vec::from_iter((!is_known).then_some(warning)))
    }

    /// Waits until each shard has delivered its writes to a peer.
    async fn until_delivered(&self) {
        // Not an older state, which could show an earlier pause.
        while !self
            .latest_shards()
            .await
            .is_ok_and(|shards| holds_everywhere(&shards, |view| view.sites().is_some_and(Sites::has_delivered)))
        {
            sleep(CHECK_PAUSE).await;
        }
    }

    /// Pauses writes, and waits until the peers have them all.
    async fn deliver(&self) -> Result<()> {
        self.site_step(Step::Pause(true)).await?;
        if timeout(DELIVERY_TIMEOUT, self.until_delivered()).await.is_ok() {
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

/// Sends a list in which this site is removed to all others. Returns false if there are some, but none knows of the
/// removal now.
async fn announce_removal(own: u16, list: &[Site], token: &[u8], credentials: &Credentials) -> bool {
    let mut farewells = Vec::new();
    for site in list.iter().filter(|site| !site.is_removed) {
        for address in &site.addresses {
            let hello = async move { Peer::open(address, credentials, token).await?.hello(own, site.id, list).await };
            farewells.push(timeout(REPLY_TIMEOUT, hello));
        }
    }
    let answers = join_all(farewells).await;
    answers.is_empty() || answers.iter().any(|answer| matches!(answer, Ok(Ok(Reply::List(_) | Reply::Removed))))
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
