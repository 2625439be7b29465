//! Client-side caching: CLIENT TRACKING and CLIENT CACHING, and the keys that such clients read.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use quorate_common::config::ReadMode;
use quorate_common::hub::Take;
use quorate_common::hub::caches::{NOT_CACHING, Reading, Redirect, Tracking};
use quorate_keyspace::args::is;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::level::SCRIPTS;
use quorate_keyspace::number::parse_int;
use quorate_keyspace::spec::keys_of;
use quorate_shard::executor::Executor;
use tokio::io::{AsyncRead, AsyncWrite};

use super::Session;
use super::registry::Clients;
use crate::dispatch::{Class, Permit, slices};

/// An error of CLIENT TRACKING.
const fn refused(text: &'static str) -> CmdError {
    CmdError::fixed(text)
}

/// Maximum number of prefixes of a client.
const MAX_PREFIXES: usize = 1024;
/// Maximum length of a prefix. Each change looks for its key's prefixes of every length.
const MAX_PREFIX_BYTES: usize = 1024;

const NOT_IN_THIS_MODE: CmdError = refused(
    "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
);

/// Parses the options after ON or OFF.
fn parse(args: &[Bytes], clients: &Clients) -> Result<(Tracking, Vec<Bytes>), CmdError> {
    let (mut options, mut prefixes, mut rest) = (Tracking::default(), Vec::new(), args);
    loop {
        rest = match rest {
            [] => return Ok((options, prefixes)),
            [word, id, more @ ..] if is(word, "redirect") => {
                if options.redirect.is_some() {
                    return Err(refused("ERR A client can only redirect to a single other client"));
                }
                let id = parse_int(id).ok_or(CmdError::NOT_INTEGER)?;
                let target = clients.get(id).ok_or(refused("ERR The client ID you want redirect to does not exist"))?;
                options.redirect = Some(Redirect { client: target.id, mailbox: target.mailbox.clone() });
                more
            }
            [word, prefix, more @ ..] if is(word, "prefix") => {
                prefixes.push(Bytes::copy_from_slice(prefix));
                more
            }
            [word, more @ ..] => {
                if is(word, "bcast") {
                    options.prefixes = Some(BTreeSet::new());
                } else if is(word, "optin") {
                    options.opt_in = true;
                } else if is(word, "optout") {
                    options.opt_out = true;
                } else if is(word, "noloop") {
                    options.no_loop = true;
                } else {
                    return Err(CmdError::SYNTAX);
                }
                more
            }
        }
    }
}

/// Adds the prefixes to those from before. No two may overlap, so that a client receives one invalidation per change.
fn add_prefixes(new: &[Bytes], known: &BTreeSet<Bytes>) -> Result<BTreeSet<Bytes>, CmdError> {
    if known.len() + new.len() > MAX_PREFIXES || new.iter().any(|prefix| prefix.len() > MAX_PREFIX_BYTES) {
        return Err(refused("ERR too many prefixes, or one is too long: a client can have 1024 of up to 1024 bytes"));
    }
    let overlap = |one: &Bytes, other: &Bytes| one.starts_with(other) || other.starts_with(one);
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    for (at, prefix) in new.iter().enumerate() {
        if let Some(existing) = known.iter().find(|existing| overlap(prefix, existing)) {
            return Err(CmdError::new(format!(
                "ERR Prefix '{}' overlaps with an existing prefix '{}'. Prefixes for a single client must not overlap.",
                text(prefix),
                text(existing)
            )));
        }
        if let Some(other) = new[at + 1..].iter().find(|other| overlap(prefix, other)) {
            return Err(CmdError::new(format!(
                "ERR Prefix '{}' overlaps with another provided prefix '{}'. Prefixes for a single client must not \
                 overlap.",
                text(prefix),
                text(other)
            )));
        }
    }
    Ok(known.iter().chain(new).cloned().collect())
}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Session<S> {
    /// CLIENT TRACKING.
    pub(super) async fn set_tracking(&mut self, args: &[Bytes]) -> Result<(), CmdError> {
        let (options, prefixes) = parse(&args[1..], &self.shared.clients)?;
        if is(&args[0], "off") {
            self.end_tracking().await;
        } else if is(&args[0], "on") {
            let options = self.compatible(options, &prefixes)?;
            self.track(Some(Arc::new(options)));
        } else {
            return Err(CmdError::SYNTAX);
        }
        self.out.ok();
        Ok(())
    }

    /// Checks the options against each other and against the current ones.
    fn compatible(&self, mut options: Tracking, prefixes: &[Bytes]) -> Result<Tracking, CmdError> {
        let by_prefix = options.prefixes.is_some();
        let before = self.state.tracking.as_deref();
        if !by_prefix && !prefixes.is_empty() {
            return Err(refused("ERR PREFIX option requires BCAST mode to be enabled"));
        }
        if before.is_some_and(|before| before.prefixes.is_some() != by_prefix) {
            return Err(refused(
                "ERR You can't switch BCAST mode on/off before disabling tracking for this client, and then re-enabling it \
                 with a different mode.",
            ));
        }
        if by_prefix && (options.opt_in || options.opt_out) {
            return Err(refused("ERR OPTIN and OPTOUT are not compatible with BCAST"));
        }
        if options.opt_in && options.opt_out {
            return Err(refused("ERR You can't specify both OPTIN mode and OPTOUT mode"));
        }
        if before.is_some_and(|before| options.opt_in && before.opt_out || options.opt_out && before.opt_in) {
            return Err(refused(
                "ERR You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and then re-enabling \
                 it with a different mode.",
            ));
        }
        if by_prefix {
            let none = BTreeSet::new();
            let known = before.and_then(|before| before.prefixes.as_ref()).unwrap_or(&none);
            // Without a prefix, the client receives invalidations for all keys.
            let all = if prefixes.is_empty() { BTreeSet::from([Bytes::new()]) } else { BTreeSet::new() };
            options.prefixes = Some(&add_prefixes(prefixes, known)? | &all);
        }
        if self.shared.level() < SCRIPTS {
            return Err(refused(
                "ERR client-side caching needs a newer version on some members: it is available once all are upgraded",
            ));
        }
        Ok(options)
    }

    fn track(&mut self, options: Option<Arc<Tracking>>) {
        if let Some(options) = &options {
            self.shared.hub.track(self.client.id, &self.client.mailbox, options.clone());
        }
        self.client.update(|view| view.tracking.clone_from(&options));
        self.state.tracking = options;
    }

    /// CLIENT TRACKING OFF, or the end of the connection.
    pub(super) async fn end_tracking(&mut self) {
        if self.state.tracking.is_some() {
            self.track(None);
            while !self.shared.hub.untrack(self.client.id) {
                tokio::task::yield_now().await;
            }
        }
        self.state.caching = false;
    }

    /// CLIENT CACHING.
    pub(super) fn set_caching(&mut self, mode: &Bytes) -> Result<(), CmdError> {
        let tracking = self.state.tracking.as_ref().ok_or(NOT_IN_THIS_MODE)?;
        if is(mode, "yes") {
            if !tracking.opt_in {
                return Err(refused("ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode."));
            }
        } else if is(mode, "no") {
            if !tracking.opt_out {
                return Err(refused("ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode."));
            }
        } else {
            return Err(CmdError::SYNTAX);
        }
        self.state.caching = true;
        self.out.ok();
        Ok(())
    }

    /// CLIENT GETREDIR.
    pub(super) fn redirected_to(&self) -> i64 {
        self.state.tracking.as_ref().map_or(-1, |tracking| tracking.redirected_to())
    }

    /// CLIENT TRACKINGINFO.
    pub(super) fn tracking_info(&mut self) {
        let none = Tracking::default();
        let tracking = self.state.tracking.as_deref();
        let (is_on, caching, options) = (tracking.is_some(), self.state.caching, tracking.unwrap_or(&none));
        let flags = [
            (is_on, "on"),
            (!is_on, "off"),
            (options.prefixes.is_some(), "bcast"),
            (options.opt_in, "optin"),
            (options.opt_in && caching, "caching-yes"),
            (options.opt_out, "optout"),
            (options.opt_out && caching, "caching-no"),
            (options.no_loop, "noloop"),
            (options.broken.load(Relaxed), "broken_redirect"),
        ];
        let (redirect, out) = (self.redirected_to(), &mut self.out);
        out.map(3);
        out.bulk(b"flags");
        out.set(flags.iter().filter(|(is_set, _)| *is_set).count());
        flags.iter().filter(|(is_set, _)| *is_set).for_each(|(_, name)| out.bulk(name.as_bytes()));
        out.bulk(b"redirect");
        out.int(redirect);
        out.bulk(b"prefixes");
        out.array(options.prefixes.as_ref().map_or(0, BTreeSet::len));
        options.prefixes.iter().flatten().for_each(|prefix| out.bulk(prefix));
    }

    /// If the client caches values, waits until this member has applied the writes that it has acknowledged to any client. As in
    /// Redis, their invalidations then precede the client's next reply. Only followers have to wait.
    pub(super) async fn await_invalidations(&mut self) {
        if self.state.tracking.is_none() || !self.shared.is_loaded() {
            return;
        }
        let notices = self.may_notify(Take::All);
        for group in self.shared.router().all() {
            self.socket.meanwhile(notices, group.until_applied(group.acknowledged())).await;
        }
    }

    /// The client's options, if it caches what its next command reads.
    fn caching(&self) -> Option<&Tracking> {
        let asked = self.state.caching;
        self.state.tracking.as_deref().filter(|tracking| !(tracking.opt_in && !asked || tracking.opt_out && asked))
    }

    /// Whether a script that only reads has to run through the log too, because this member must learn which keys it reads.
    /// Where the log is no option, the client tracks all keys that the call names.
    pub(super) fn tracks_scripts(&self) -> bool {
        self.caching().is_some_and(|tracking| tracking.prefixes.is_none())
            && self.read_mode() != ReadMode::Local
            && !self.memory_is_used_up()
    }

    /// Call this before a client runs reads without the log, each with its database. The result is for
    /// [`Session::end_read`]. `None` if the client does not cache what they read.
    pub(super) fn begin_read<'c>(
        &self,
        group: &Executor,
        calls: impl Iterator<Item = (u16, Permit<'c>)>,
    ) -> Option<Reading> {
        self.caching()?;
        let mut keys = BTreeSet::new();
        for (db, permit) in calls.filter(|(_, permit)| may_read(permit)) {
            let args = slices(permit.request);
            let found = keys_of(permit.entry.meta, &args).unwrap_or_default();
            keys.extend(found.iter().map(|(at, _)| (db, Bytes::copy_from_slice(args[*at]))));
        }
        (!keys.is_empty()).then(|| self.shared.hub.begin_read(self.client.id, keys, || group.revision()))
    }

    /// Call this with the reply in the output, so that an invalidation follows it. `seen`: see
    /// [`Caches::end`](quorate_common::hub::caches::Caches::end).
    pub(super) fn end_read(&self, reading: Option<Reading>, seen: Option<Option<u64>>) {
        if let Some(reading) = reading {
            self.shared.hub.end_read(self.client.id, reading, seen);
        }
    }

    /// The client for a unit in the log, if its cache needs to know what the unit reads, or which changes are its own.
    pub(super) fn sender<'c>(&self, mut calls: impl Iterator<Item = Permit<'c>>) -> Option<u64> {
        let tracking = self.state.tracking.as_ref()?;
        if tracking.prefixes.is_none() && self.caching().is_some() && calls.any(|permit| may_read(&permit)) {
            return Some(self.client.id);
        }
        tracking.no_loop.then_some(self.client.id | NOT_CACHING)
    }
}

/// Whether the reply to a call can be a value to cache.
fn may_read(permit: &Permit<'_>) -> bool {
    permit.entry.class == Class::Read || permit.entry.runs_script
}
