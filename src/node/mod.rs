//! Assembles a member from the other crates, and controls its start and its stop.
//!
//! The command line calls `run`, which sets up the process and calls [`serve`]. The simulator calls [`serve`] itself,
//! with its own [`MemberEnvironment`]. A member then passes through these modules:
//!
//! 1. `startup` binds the `ports`, finds the member's `identity`, and loads the meta group. If the data directory has
//!    `damage`, `rebuild` may set it aside, and the start begins again.
//! 2. `tenants` follows the catalog while the member is `running`. It opens each tenant and shard with its `services`,
//!    and has `replicas` load or delete this member's copy of the data.
//! 3. `running` also has the orderly stop.
//!
//! `layout` names the parts of a data directory, and `offline` works on the directory of a stopped member. `check` and
//! `reach` find mistakes in the settings before a start.

#[cfg(not(madsim))]
pub mod check;
mod damage;
mod environment;
mod identity;
mod layout;
mod memory;
pub mod offline;
#[cfg(not(madsim))]
mod open_files;
mod ports;
#[cfg(not(madsim))]
mod process;
mod raft_config;
#[cfg(not(madsim))]
pub(crate) mod reach;
mod rebuild;
mod replicas;
#[cfg(not(madsim))]
mod restart;
mod running;
mod sampling;
mod services;
mod startup;
mod tenants;
#[cfg(not(madsim))]
mod threads;
#[cfg(not(madsim))]
mod unix_socket;
mod users;
#[cfg(not(madsim))]
mod watchdog;

use std::sync::Arc;

use quorate_common::config::Settings;
use quorate_common::errors::with_causes;
pub use quorate_common::stop::{Stop, StopRequest};
use quorate_raft::GroupId;

pub use self::environment::MemberEnvironment;
#[cfg(not(madsim))]
pub(crate) use self::layout::replica_dir;
#[cfg(not(madsim))]
pub use self::process::{Process, run};
#[cfg(not(madsim))]
pub(crate) use self::restart::ARGUMENTS;
use self::running::Running;

/// Maximum rebuild attempts per start. A second one helps if the first member that was asked had outdated information.
const REBUILDS: u32 = 3;
/// The id of the meta group, which holds the catalog, and is the primary shard of `default`.
pub(crate) const META_GROUP: GroupId = 1;

/// How a member starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Start {
    /// Create a new group, unless the directory holds a member.
    Bootstrap,
    /// Form a group with the members at these admin addresses, or join theirs, unless the directory holds a member.
    Form {
        /// The initial members, including this one.
        members: Vec<String>,
        /// If the directory is damaged, remove the old member from the group and join as a new one.
        rebuild: bool,
    },
    /// Join the group of the members at these admin addresses, unless the directory holds a member.
    Join(Vec<String>),
    /// Like `Join`. If the directory is damaged, remove the old member from the group and join as a new one.
    Rebuild(Vec<String>),
    /// Continue as the member in the directory.
    Resume,
}

impl Start {
    /// The admin addresses of the members that the operator has listed. `None` if this kind of start has no list.
    fn listed_members(&self) -> Option<&[String]> {
        match self {
            Self::Form { members, .. } | Self::Join(members) | Self::Rebuild(members) => Some(members),
            Self::Bootstrap | Self::Resume => None,
        }
    }

    /// The admin addresses of the members from which a damaged directory is rebuilt. `None` without `--rebuild`.
    fn rebuild_sources(&self) -> Option<&[String]> {
        match self {
            Self::Rebuild(members) | Self::Form { members, rebuild: true } => Some(members),
            Self::Bootstrap | Self::Form { rebuild: false, .. } | Self::Join(_) | Self::Resume => None,
        }
    }
}

/// Runs one member: consensus on the runtime that `environment` names, everything else on the current one.
pub async fn serve(
    settings: Settings,
    start: Start,
    environment: &dyn MemberEnvironment,
    stop: Arc<Stop>,
) -> anyhow::Result<()> {
    let Some(mut running) = start_or_rebuild(&settings, &start, environment, &stop).await? else {
        tracing::info!("stopped before the data was loaded");
        return Ok(());
    };

    if let Err(reason) = running.until_stopped().await {
        // Acknowledge and save nothing more: neither disk nor state can be trusted.
        return Err(damage::stopped_itself(&reason));
    }

    running.shut_down(stop.take()).await;
    Ok(())
}

/// Starts the member. If that fails because of its data directory, and `start` allows it, rebuilds the directory and
/// tries again. Returns `None` if the member was asked to stop meanwhile.
async fn start_or_rebuild<'a>(
    settings: &Settings,
    start: &Start,
    environment: &'a dyn MemberEnvironment,
    stop: &Arc<Stop>,
) -> anyhow::Result<Option<Running<'a>>> {
    let mut rebuilds = 0;
    loop {
        let attempt = rebuild::without_founding(start, &settings.dir());
        let error = match startup::start_member(settings, attempt, environment, stop.clone()).await {
            Ok(running) => return Ok(running),
            Err(error) => error,
        };

        let Some(sources) = start.rebuild_sources() else { return Err(damage::with_advice(error)) };
        let can_rebuild_help = damage::is_damage(&error) || rebuild::are_addresses_taken(&error);
        if rebuilds == REBUILDS || !can_rebuild_help {
            return Err(error);
        }
        rebuilds += 1;

        let why = with_causes(&error);
        let admin_port = ports::bind_admin(settings).await?;
        tokio::select! {
            biased;
            () = stop.requested() => return Ok(None),
            rebuilt = rebuild::rebuild(settings, environment, admin_port, sources, &why) => rebuilt?,
        }
    }
}
