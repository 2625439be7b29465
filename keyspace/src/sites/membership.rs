//! The rules of the steps that create a site or change the list of sites. They change no view, so that all shards can
//! check a step before any of them runs it.

use super::page::{NO_SITES, OTHER_LIST, REMOVED};
use super::{MAX_SITES, Reply, Site, Sites, Step};
use crate::base::error::CmdError;
use crate::base::{level, mutant};
use crate::state::view::View;

impl View {
    /// Checks that a step for all shards would succeed in this one.
    pub(crate) fn check_site_step(&self, step: Step<'_>) -> Result<(), CmdError> {
        match step {
            Step::Begin { token, own, credentials, list } => {
                self.check_begin(&Sites::new(token, own, credentials, &list)?)
            }
            Step::Leave => Ok(()),
            step => self.sites_after(step).map(drop),
        }
    }

    /// The reply to a [`Step::Hello`] or a [`Step::Remove`], unless it changes the list. An outline is enough for this.
    pub fn reply_without_change(&self, step: &Step<'_>) -> Option<Reply> {
        if !matches!(step, Step::Hello { .. } | Step::Remove(_)) {
            return None;
        }
        match self.sites_after(step.clone()) {
            Ok((sites, reply)) => (sites.list() == self.sites()?.list()).then_some(reply),
            Err(error) => Some(Reply::Refused(error)),
        }
    }

    pub(crate) fn check_begin(&self, sites: &Sites) -> Result<(), CmdError> {
        let (why, remedy) = match self.sites() {
            Some(present) if present.own() == sites.own() && present.has_token(sites.token()) => return Ok(()),
            Some(_) => ("is a site already", "Run `quorate site leave` first"),
            None if self.level < level::SITES => ("has a feature level without sites", "Upgrade all members"),
            None if !self.may_evict() => {
                ("imports data or follows a source", "Finish the import, or promote the tenant")
            }
            None if sites.list().len() > 1 && self.keys() > 0 => {
                ("is not empty, so it cannot join", "Delete its keys with FLUSHALL")
            }
            None => return Ok(()),
        };
        Err(CmdError::new(format!("ERR the tenant {why}; nothing was changed. {remedy}")))
    }

    /// The sites after a step that changes nothing else, and its reply.
    pub(crate) fn sites_after(&self, step: Step<'_>) -> Result<(Sites, Reply), CmdError> {
        const UNKNOWN: CmdError =
            CmdError::fixed("ERR there is no such site; nothing was changed. See `quorate site status`");
        let mut sites = self.sites().ok_or(NO_SITES)?.clone();
        let returns_list = matches!(step, Step::Add { .. } | Step::Hello { .. });
        match step {
            Step::Add { site, databases } => {
                self.check_new_site(&sites, &site, databases)?;
                sites.adopt(&[site])?;
            }
            Step::Hello { from, list } => match sites.get(from) {
                Some(peer) if peer.is_removed => return Err(REMOVED),
                // A site that only a removed one knew may hold data whose tombstones were collected.
                _ if sites.cursor(from).is_none() && !mutant!(StrangerAccepted) => return Err(OTHER_LIST),
                _ => sites.adopt(&list)?,
            },
            Step::Set { addresses, credentials } => {
                let own = sites.get(sites.own()).cloned().unwrap_or_default();
                sites.adopt(&[Site { addresses, version: own.version.saturating_add(1), ..own }])?;
                sites.credentials = credentials;
            }
            Step::Remove(id) => {
                let site = sites.get(id).cloned().ok_or(UNKNOWN)?;
                sites.adopt(&[Site { is_removed: true, ..site }])?;
            }
            Step::Pause(is_paused) if sites.is_paused() != is_paused => {
                sites.paused_at = if is_paused { self.revision } else { 0 };
            }
            Step::RolledBack(id) if self.level >= level::SITES_V2 && sites.peers().next().is_some() => {
                sites.rolled_back.extend(sites.get(id).filter(|site| !site.is_removed).map(|_| id));
            }
            _ => {}
        }
        let reply = if returns_list { Reply::List(sites.list().to_vec()) } else { Reply::Done };
        Ok((sites, reply))
    }

    fn check_new_site(&self, sites: &Sites, site: &Site, databases: u16) -> Result<(), CmdError> {
        const RECORDING: CmdError =
            CmdError::fixed("TRYAGAIN the first site is still recording its keys; nothing was changed. Retry shortly");
        let others = || sites.list().iter().filter(|other| !other.is_removed && other.id != site.id);
        let why = if self.shadow_state.unrecorded.is_some() {
            return Err(RECORDING);
        } else if sites.rejects_for_rollback(self.level) {
            "this site was rolled back. Join through another site".to_owned()
        } else if sites.refusal(self.level).is_some() {
            "this site is leaving or was removed. Join through another site".to_owned()
        } else if databases != self.databases() {
            format!("the sites have {} databases, but the new one has {databases}. Give it as many", self.databases())
        } else if others().any(|other| other.name == site.name) {
            "a site has this name. Choose another name, or remove that site".to_owned()
        } else if others().count() >= MAX_SITES {
            format!("there are {MAX_SITES} sites, which is the limit. Remove one")
        } else if site.id == sites.own()
            || sites.get(site.id).is_some_and(|known| known.is_removed || known.name != site.name)
            || sites.cursor(site.id).is_some_and(|cursor| cursor.revision > 0)
        {
            return Err(CmdError::SITE_ID_TAKEN);
        } else {
            return Ok(());
        };
        Err(CmdError::new(format!("ERR the site was not added, because {why}")))
    }
}
