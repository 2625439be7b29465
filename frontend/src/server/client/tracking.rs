//! CLIENT TRACKING and its relatives: the options of client-side caching.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use quorate_common::hub::caches::{Redirect, Route, Tracking};
use quorate_keyspace::args::is;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::level::SCRIPTS;
use quorate_keyspace::number::parse_int;

use super::owners;
use crate::connection::memory::Part;
use crate::context::Shared;
use crate::dispatch::ClientCx;

/// An error of CLIENT TRACKING.
const fn refused(text: &'static str) -> CmdError {
    CmdError::fixed(text)
}

/// Maximum number of prefixes of a client.
const MAX_PREFIXES: usize = 1024;
/// Maximum length of a prefix. Each change looks for its key's prefixes of every length.
const MAX_PREFIX_BYTES: usize = 1024;
/// Approximate memory of a prefix in addition to its bytes.
const PREFIX_BYTES: usize = 256;

const NOT_IN_THIS_MODE: CmdError = refused(
    "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
);

/// Finds the client that REDIRECT names, on any member.
async fn redirect_to(shared: &Shared, id: i64) -> Result<Redirect, CmdError> {
    const MISSING: CmdError = refused("ERR The client ID you want redirect to does not exist");
    if let Some(target) = shared.clients.get(id) {
        return Ok(Redirect { client: target.id, route: Route::Mailbox(target.mailbox.clone()) });
    }

    let client = u64::try_from(id).map_err(|_| MISSING)?;
    let member = *owners(shared, [client].into()).await?.first().ok_or(MISSING)?;
    let relay = shared.relays.open(shared.tenant(), shared.groups(), member, client).await?.ok_or(MISSING)?;
    Ok(Redirect { client, route: Route::Relay(relay) })
}

/// Parses the options after ON or OFF.
async fn parse(args: &[Bytes], shared: &Shared) -> Result<(Tracking, Vec<Bytes>), CmdError> {
    let (mut options, mut prefixes, mut rest) = (Tracking::default(), Vec::new(), args);
    loop {
        rest = match rest {
            [] => return Ok((options, prefixes)),
            [word, id, more @ ..] if is(word, "redirect") => {
                if options.redirect.is_some() {
                    return Err(refused("ERR A client can only redirect to a single other client"));
                }
                let id = parse_int(id).ok_or(CmdError::NOT_INTEGER)?;
                options.redirect = Some(redirect_to(shared, id).await?);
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

/// CLIENT TRACKING.
pub(super) async fn set(cx: &mut ClientCx<'_>, args: &[Bytes]) -> Result<(), CmdError> {
    let (options, prefixes) = parse(&args[1..], cx.shared).await?;
    if is(&args[0], "off") {
        cx.state.end_tracking(&cx.shared.hub, cx.client).await;
    } else if is(&args[0], "on") {
        let options = Arc::new(compatible(cx, options, &prefixes)?);
        options.user.lock().clone_from(&cx.state.user);
        cx.shared.hub.track(cx.client.id, &cx.client.mailbox, options.clone());
        cx.client.update(|view| view.tracking = Some(options.clone()));
        let prefix_bytes = options.prefixes.iter().flatten().map(|prefix| prefix.len() + PREFIX_BYTES).sum();
        cx.client.charge(Part::Prefixes, prefix_bytes);
        cx.state.tracking = Some(options);
    } else {
        return Err(CmdError::SYNTAX);
    }
    cx.out.ok();
    Ok(())
}

/// Checks the options against each other and against the current ones.
fn compatible(cx: &ClientCx<'_>, mut options: Tracking, prefixes: &[Bytes]) -> Result<Tracking, CmdError> {
    let by_prefix = options.prefixes.is_some();
    let before = cx.state.tracking.as_deref();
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
    let too_old =
        refused("ERR client-side caching needs a newer version on some members: it is available once all are upgraded");
    cx.shared.require_level(SCRIPTS, too_old)?;
    Ok(options)
}

/// CLIENT CACHING.
pub(super) fn caching(cx: &mut ClientCx<'_>, args: &[Bytes]) -> Result<(), CmdError> {
    let mode = &args[0];
    let tracking = cx.state.tracking.as_ref().ok_or(NOT_IN_THIS_MODE)?;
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
    cx.state.caching = true;
    cx.out.ok();
    Ok(())
}

/// CLIENT GETREDIR.
pub(super) fn get_redirect(cx: &mut ClientCx<'_>, _args: &[Bytes]) -> Result<(), CmdError> {
    cx.out.int(redirected_to(cx));
    Ok(())
}

fn redirected_to(cx: &ClientCx<'_>) -> i64 {
    cx.state.tracking.as_ref().map_or(-1, |tracking| tracking.redirected_to())
}

/// CLIENT TRACKINGINFO.
pub(super) fn info(cx: &mut ClientCx<'_>, _args: &[Bytes]) -> Result<(), CmdError> {
    let none = Tracking::default();
    let tracking = cx.state.tracking.as_deref();
    let (is_on, caching, options) = (tracking.is_some(), cx.state.caching, tracking.unwrap_or(&none));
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
    let (redirect, out) = (redirected_to(cx), &mut *cx.out);
    out.map(3);
    out.bulk(b"flags");
    out.set(flags.iter().filter(|(is_set, _)| *is_set).count());
    flags.iter().filter(|(is_set, _)| *is_set).for_each(|(_, name)| out.bulk(name.as_bytes()));
    out.bulk(b"redirect");
    out.int(redirect);
    out.bulk(b"prefixes");
    out.array(options.prefixes.as_ref().map_or(0, BTreeSet::len));
    options.prefixes.iter().flatten().for_each(|prefix| out.bulk(prefix));
    Ok(())
}
