//! `--rebuild`: a member whose log is damaged starts again as a new member with the data of the others.
//!
//! It cannot keep its id. The damaged log held its votes, and acknowledged entries that the other members rely on. A
//! member that has forgotten some of them could make the group lose acknowledged writes. So the group removes the old
//! member first. Then its data is set aside, and the directory joins as if it were empty.
//!
//! After an interruption, the next start with `--rebuild` continues. Invariants: it never changes an intact directory,
//! nor one whose member the group needs for a majority. It deletes nothing. A directory with data that was set aside
//! never creates a cluster. So a supervisor may always pass the flag.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use quorate_cluster::api::ApiError;
use quorate_cluster::join::{Access, JoinError};
use quorate_cluster::leave::{self, FormerSelf};
use quorate_cluster::waiting::{self, Waiting};
use quorate_common::config::Settings;
use quorate_shard::shard::flash::BLOCKS_DIR;
use quorate_storage::disk::{Disk, OsDisk};
use quorate_storage::identity::{DataDir, IDENTITY_FILE};
use quorate_storage::space::{Borrower, Reserve};
use tokio::net::TcpListener;

use super::environment::MemberEnvironment;
use super::layout::{BEGUN_MARKER, CHECKPOINT, DAMAGE_MARKER, LOG_DIR, TENANTS};
use super::{Start, identity};

/// The parts to set aside, in this order. While the identity is in place, missing parts count as damage. Without the
/// identity, a leftover log would be taken for that of the new member.
const PARTS: [&str; 13] = [
    LOG_DIR,
    TENANTS,
    CHECKPOINT,
    BLOCKS_DIR,
    BEGUN_MARKER,
    DAMAGE_MARKER,
    "group-1.independent",
    "group-1.panicked",
    "group-1.position",
    "group-1.stuck",
    "group-1.skipped",
    "group-1.witness",
    IDENTITY_FILE,
];

/// The name of a folder with data that was set aside, before its number.
const ASIDE_PREFIX: &str = "damaged-";

/// Whether the cluster has rejected a new member because an old one has its addresses. A member that has lost its whole
/// directory gets this error, and a rebuild removes that old member.
pub(super) fn are_addresses_taken(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| match cause.downcast_ref() {
        Some(JoinError::Refused { error, .. }) => error.code == ApiError::ADDRESS_IN_USE,
        _ => false,
    })
}

/// Turns forming into joining, if a rebuild has emptied the directory. Its cluster may live on in members that are not
/// listed, so even if all listed ones are empty, they must not create another.
pub(super) fn without_founding(start: &Start, dir: &Path) -> Start {
    let Start::Form { members, rebuild: true } = start else { return start.clone() };

    let is_aside = |entry: fs::DirEntry| entry.file_name().to_string_lossy().starts_with(ASIDE_PREFIX);
    let was_rebuilt = fs::read_dir(dir).into_iter().flatten().flatten().any(is_aside);
    if !was_rebuilt || dir.join(IDENTITY_FILE).exists() {
        return start.clone();
    }

    tracing::info!(
        "this directory holds damaged data of a cluster, so the process only joins: to create a cluster, empty it"
    );
    Start::Rebuild(members.clone())
}

/// Makes the group remove the old member, then sets its data aside. `urls` are the admin addresses of other members,
/// and `why` describes the damage. Meanwhile the process answers on `admin_port`.
pub(super) async fn rebuild(
    settings: &Settings,
    environment: &dyn MemberEnvironment,
    admin_port: TcpListener,
    urls: &[String],
    why: &str,
) -> anyhow::Result<()> {
    let path = settings.dir();
    let dir = DataDir::open(Arc::new(OsDisk), &path)?;

    // If the identity is lost too, the group finds the old member by its peer address.
    let old = identity::read(&dir).ok().flatten();
    if old.as_ref().is_some_and(|old| old.is_witness()) && !settings.joins_as_witness() {
        anyhow::bail!(
            "this witness is damaged ({why}), and would join again as a member with all data; nothing was changed. \
             Start it with --witness"
        );
    }
    tracing::warn!(
        member = old.as_ref().map(|old| old.member),
        reason = why,
        "this member's data is damaged: rebuilding it from the other members. That needs a majority of intact members; \
         without one, use 'quorate recover' or restore a backup"
    );

    let access = Access::new(settings, environment.tls());
    let run = environment.env().random();
    let identity = old.map(|old| (old.cluster.to_string(), old.member));
    let former = FormerSelf { identity, peer: settings.advertise_peer(), run };
    let waiting = Arc::new(Waiting::new(run, Vec::new()));
    let removed = tokio::select! {
        biased;
        removed = leave::remove_former_self(urls, &access, &former) => removed,
        never = waiting::answer(&admin_port, environment.tls(), &waiting) => match never {},
    };
    removed.context("cannot rebuild this member; its data directory was not changed")?;

    // The new folder needs a little room, even on a full disk.
    let loan = Reserve::open(Arc::new(OsDisk), path.clone()).lend(Borrower::Start);
    let aside = set_aside(&path, why)?;
    drop(loan);

    if let Some(aside) = aside {
        tracing::warn!(aside = %aside.display(), "the damaged data was set aside: delete it when you no longer need it");
    }
    drop(dir);
    Ok(())
}

/// Moves the member's data into a folder inside `dir`, and returns that. `None` if there is no data.
fn set_aside(dir: &Path, why: &str) -> anyhow::Result<Option<PathBuf>> {
    let parts: Vec<&str> = PARTS.into_iter().filter(|part| dir.join(part).exists()).collect();
    if parts.is_empty() {
        return Ok(None);
    }

    // After an interruption, this finds the same folder again, because that lacks the remaining parts.
    let mut folders = (1..).map(|n| dir.join(format!("{ASIDE_PREFIX}{n}")));
    let has_room_for_parts = |folder: &PathBuf| parts.iter().all(|part| !folder.join(part).exists());
    let aside = folders.find(has_room_for_parts).context("no free directory name is left")?;
    fs::create_dir_all(&aside).with_context(|| format!("cannot create {}", aside.display()))?;
    fs::write(aside.join("WHY"), format!("{why}\n")).with_context(|| format!("cannot write to {}", aside.display()))?;

    for part in parts {
        fs::rename(dir.join(part), aside.join(part)).with_context(|| format!("cannot set {part} aside"))?;
        // Each step is durable before the next one: see PARTS.
        for dir in [aside.as_path(), dir] {
            OsDisk.sync_dir(dir).with_context(|| format!("cannot sync {}", dir.display()))?;
        }
    }
    Ok(Some(aside))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_data_is_kept_in_a_new_folder_each_time() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        assert_eq!(set_aside(dir, "nothing there").unwrap(), None);
        for round in 1..=2 {
            fs::create_dir(dir.join("wal")).unwrap();
            fs::write(dir.join("wal/segment"), format!("log {round}")).unwrap();
            fs::write(dir.join("IDENTITY"), "who").unwrap();
            fs::write(dir.join("mine"), "not ours").unwrap();
            let aside = set_aside(dir, "torn to pieces").unwrap().unwrap();
            assert_eq!(aside, dir.join(format!("damaged-{round}")));
            assert_eq!(fs::read_to_string(aside.join("wal/segment")).unwrap(), format!("log {round}"));
            assert_eq!(fs::read_to_string(aside.join("WHY")).unwrap(), "torn to pieces\n");
            assert!(aside.join("IDENTITY").exists() && dir.join("mine").exists() && !dir.join("wal").exists());
        }
    }
}
