//! Adds an empty tenant to existing sites.
//!
//! 1. The tenant *enlists*: it asks one existing site to add it to the list of sites.
//! 2. It copies that site's colocation rules, and commits the list. The senders then copy the data.
//!
//! No transaction spans both sites. So an error says whether the other site may have listed this one already.

use std::time::Duration;

use quorate_keyspace::colocation::check_rules;
use quorate_keyspace::sites::{Site, Step};
use quorate_keyspace::steps::{self, StepReply};
use quorate_keyspace::{CmdError, View};
use tokio::time::{Instant, sleep};

use super::leave::announce_removal;
use super::requests::{NewSite, Token, check_address_list};
use super::{Readiness, refused};
use crate::error::{Error, Result};
use crate::links::Links;
use crate::peer::{JoinFailure, JoinReply, Peer};
use crate::site_status::SiteView;

/// How long `join` retries.
const JOIN_FOR: Duration = Duration::from_secs(10);
/// The pause between two attempts to join. The other site is another cluster, so nothing signals that it is ready.
const JOIN_PAUSE: Duration = Duration::from_millis(200);

/// The result of enlisting.
struct Enlisted {
    /// The id of this site.
    own_id: u16,
    list: Vec<Site>,
    colocation_rules: Vec<String>,
}

impl Links {
    /// Adds the tenant to existing sites. The senders copy the data afterwards.
    ///
    /// # Errors
    /// If the tenant is not empty, or the other site is unreachable or refuses.
    pub async fn join_sites(&self, new: NewSite) -> Result<SiteView> {
        let changing = self.change_lock.lock().await;
        let Some(Token(token)) = &new.token else {
            return refused("joining needs the token that 'site create' printed");
        };
        check_address_list(&new.via, "'via'")?;

        if matches!(self.check_ready_for(&new).await?, Readiness::Ready) {
            self.join_as(&new, token.as_bytes()).await?;
            tracing::info!(site = %new.name, "the tenant has joined other sites");
        }
        drop(changing);
        self.site_with_warnings().await
    }

    /// Makes an ordinary tenant this new site.
    async fn join_as(&self, new: &NewSite, token: &[u8]) -> Result<()> {
        let has_keys = self.latest_shards().await?.iter().any(|shard| shard.engine().known(View::keys) > 0);
        if has_keys {
            return refused(
                "the tenant is not empty, so it cannot join: delete its keys with FLUSHALL, and its event streams with DEL",
            );
        }

        let enlisted = self.enlist(new, token).await?;

        // A tenant with one shard can still adopt the rules.
        let has_several_shards = self.router.routes().is_some();
        if has_several_shards && self.router.colocation().rules() != enlisted.colocation_rules {
            return Err(withdraw_for_rules(new, token, enlisted).await);
        }
        self.begin_joined_site(new, token, enlisted).await.map_err(|error| half_joined(&error, &new.name))
    }

    /// Asks an existing site to add this one. Tries the addresses in `via` in turn.
    async fn enlist(&self, new: &NewSite, token: &[u8]) -> Result<Enlisted> {
        let began = Instant::now();
        let databases = self.primary.engine().known(View::databases);
        let mut site = self.new_entry(new);

        let mut attempts = 0;
        let mut may_be_listed = false;
        loop {
            let address = &new.via[attempts % new.via.len()];
            attempts += 1;
            let answer = match Peer::open(address, &new.credentials, token).await {
                Ok(mut peer) => peer.join(&site, databases).await,
                Err(error) => Err(JoinFailure::Unreachable(error)),
            };

            let has_tried_all = attempts >= new.via.len();
            let error = match answer {
                Ok(JoinReply { list, colocation_rules }) => {
                    return Ok(Enlisted { own_id: site.id, list, colocation_rules });
                }
                // A wrong address or password fails at once, when each address has had its turn.
                Err(JoinFailure::Unreachable(error)) if has_tried_all && !may_be_listed => {
                    return Err(Error::Temporary(format!("{error}; nothing was changed")));
                }
                Err(JoinFailure::Unreachable(error) | JoinFailure::Rejected(error)) => error,
                Err(JoinFailure::IdTaken(error)) => {
                    site = self.new_entry(new);
                    Error::Temporary(error.to_string())
                }
                Err(JoinFailure::Unknown(error)) => {
                    may_be_listed = true;
                    error
                }
            };

            if matches!(error, Error::Fatal(_)) || began.elapsed() > JOIN_FOR {
                return Err(if may_be_listed { half_joined(&error, &new.name) } else { error });
            }
            sleep(JOIN_PAUSE).await;
        }
    }

    /// Commits the colocation rules of the other sites, and then their list.
    async fn begin_joined_site(&self, new: &NewSite, token: &[u8], enlisted: Enlisted) -> Result<()> {
        let Enlisted { own_id, list, colocation_rules } = enlisted;
        check_rules(&colocation_rules).map_err(Error::Fatal)?;
        if let StepReply::Refused(reply) = self.primary.step(&steps::Step::Colocate(colocation_rules)).await?
            && let Some(error) = CmdError::of_reply(&reply)
        {
            return refused(format!("cannot copy the colocation rules: {}", error.reason()));
        }

        let begin = |credentials| Step::Begin { token, own: own_id, credentials, list };
        self.step_with_credentials(&new.credentials, begin).await
    }
}

/// Asks the other sites to remove this one again, because it has other colocation rules. Returns the error for the
/// operator.
async fn withdraw_for_rules(new: &NewSite, token: &[u8], enlisted: Enlisted) -> Error {
    let Enlisted { own_id, mut list, colocation_rules: rules } = enlisted;
    let error = Error::Fatal(format!(
        "the sites have the colocation rules {rules:?}, and a tenant with several shards must have them before it \
         joins: set them with 'quorate tenant set NAME --colocate RULE', and join again"
    ));

    for site in &mut list {
        site.is_removed |= site.id == own_id;
    }
    let is_withdrawn = announce_removal(own_id, &list, token, &new.credentials).await;
    if is_withdrawn { error } else { half_joined(&error, &new.name) }
}

/// Returns the error of a join that the other site may have recorded.
fn half_joined(error: &Error, name: &str) -> Error {
    Error::Temporary(format!(
        "{error}. The other sites may list '{name}' already. Unless 'quorate site status' shows that this tenant has \
         joined, run 'quorate site remove {name}' there, and join again"
    ))
}
