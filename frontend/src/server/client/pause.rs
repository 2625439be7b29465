//! CLIENT PAUSE and CLIENT UNPAUSE.
//!
//! A pause is a part of the tenant's metadata, so all shards get it at one instant, and it outlasts failovers and
//! restarts. From then on they reject the commands that it delays (`keyspace/src/keyspace/pause.rs`). Commands that
//! reach no shard, such as PUBLISH, wait only where the member has applied the change. So the reply waits for the
//! members.

use std::time::Duration;

use bytes::Bytes;
use quorate_keyspace::args::is;
use quorate_keyspace::base::pause::{PauseChange, PauseKind, REQUEST};
use quorate_keyspace::encode_setting_unit;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::level::SHARED_PAUSES;
use quorate_keyspace::number::parse_int;

use super::{at_most_two, may_disturb_others};
use crate::context::Shared;
use crate::dispatch::ClientCx;
use crate::remote::OtherMembers;

/// A member that does not respond may use up one of this many parts of a pause before its client gets the reply.
const PAUSE_PARTS: u64 = 4;

/// CLIENT PAUSE.
pub(super) async fn begin(cx: &mut ClientCx<'_>, args: &[Bytes]) -> Result<(), CmdError> {
    may_disturb_others(cx)?;
    at_most_two(cx, args)?;
    let duration_ms = parse_int(&args[0]).ok_or(CmdError::fixed("ERR timeout is not an integer or out of range"))?;
    let duration_ms = u64::try_from(duration_ms).map_err(|_| CmdError::fixed("ERR timeout is negative"))?;
    let kind = match args.get(1) {
        None => PauseKind::All,
        Some(word) if is(word, "all") => PauseKind::All,
        Some(word) if is(word, "write") => PauseKind::Write,
        Some(_) => return Err(CmdError::fixed("ERR CLIENT PAUSE mode must be WRITE or ALL")),
    };

    change(cx.shared, PauseChange::Begin { kind, duration_ms }).await?;
    cx.out.ok();
    Ok(())
}

/// CLIENT UNPAUSE.
pub(super) async fn end(cx: &mut ClientCx<'_>, _args: &[Bytes]) -> Result<(), CmdError> {
    cx.shared.pauses.change_own(PauseChange::End);
    change(cx.shared, PauseChange::End).await?;
    cx.out.ok();
    Ok(())
}

async fn change(shared: &Shared, change: PauseChange) -> Result<(), CmdError> {
    let Some(router) = shared.router_at(SHARED_PAUSES)? else {
        shared.pauses.change_own(change);
        return Ok(());
    };
    router.change_metadata(encode_setting_unit(REQUEST, change.to_setting())).await?;

    let primary = router.primary();
    let revision = primary.acknowledged().max(primary.engine().applied());
    let mut patience = shared.settings.election_timeout().0;
    if let PauseChange::Begin { duration_ms, .. } = change {
        patience = patience.min(Duration::from_millis(duration_ms / PAUSE_PARTS));
    }
    tokio::join!(primary.until_applied(revision), OtherMembers(primary).until_applied(revision, patience));
    Ok(())
}
