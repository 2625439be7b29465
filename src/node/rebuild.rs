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
use quorate_common::errors::with_causes;
use quorate_raft::{KEPT_AS_EVIDENCE, NO_INTACT_REPLICA, NodeError};
use quorate_shard::shard::flash::BLOCKS_DIR;
use quorate_storage::codec::CodecError;
use quorate_storage::disk::{Disk, OsDisk};
use quorate_storage::identity::{DataDir, IDENTITY_FILE, IdentityError};
use quorate_storage::space::{Borrower, Reserve};
use tokio::net::TcpListener;

use super::identity::{self, LOG_DIR};
use super::{MemberEnvironment, Start, TENANTS};

/// The parts to set aside, in this order. While the identity is in place, missing parts count as damage. Without the
/// identity, a leftover log would be taken for that of the new member.
const PARTS: [&str; 12] = [
    LOG_DIR,
    TENANTS,
    "checkpoint",
    BLOCKS_DIR,
    "group-1.begun",
    "group-1.damaged",
    "group-1.independent",
    "group-1.panicked",
    "group-1.position",
    "group-1.stuck",
    "group-1.skipped",
    "IDENTITY",
];

/// The name of a folder with data that was set aside, before its number.
const ASIDE: &str = "damaged-";

/// Advice for operators whose member stops because of damaged data.
const ADVICE: &str = "To rebuild this member from the others, start it with --rebuild --join http://HOST:ADMIN-PORT of \
                      an intact member: it joins as a new member with a new id, and its old data is kept";

/// Whether a start failed because data on disk is damaged or lost, and a rebuild would help. A full disk or a locked
/// directory does not count.
pub(super) fn is_damage(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| {
        let node = matches!(cause.downcast_ref(), Some(NodeError::Damaged(why)) if would_help(why));
        let identity = matches!(
            cause.downcast_ref(),
            Some(IdentityError::Unreadable { source, .. }) if !matches!(source, CodecError::Version { .. })
        );
        node || identity
    })
}

/// A rebuild needs an intact replica. It would also hide faulty memory or a bug, which only an operator can mend.
fn would_help(damage: &str) -> bool {
    !damage.contains(NO_INTACT_REPLICA) && !damage.contains(KEPT_AS_EVIDENCE)
}

/// Whether the group rejected the start because another member has this member's addresses.
pub(super) fn is_forgotten(error: &anyhow::Error) -> bool {
    error.chain().any(
        |cause| matches!(cause.downcast_ref(), Some(JoinError::Refused { error, .. }) if error.code == ApiError::ADDRESS_IN_USE),
    )
}

/// Adds the advice to an error about damage.
pub(super) fn advise(error: anyhow::Error) -> anyhow::Error {
    if is_damage(&error) { anyhow::anyhow!("{}. {ADVICE}", with_causes(&error)) } else { error }
}

/// The error when a member stops itself. The next start finds out whether its disk is damaged.
pub(super) fn advise_stopped(reason: &str) -> anyhow::Error {
    let words = format!("this member stopped itself: {reason}");
    let disk = ["corrupt", "damaged", "does not read back"].iter().any(|word| reason.contains(word));
    if disk && would_help(reason) { anyhow::anyhow!("{words}. {ADVICE}") } else { anyhow::anyhow!(words) }
}

/// Turns forming into joining, if a rebuild has emptied the directory. Its cluster may live on in members that are not
/// listed, so even if all listed ones are empty, they must not create another.
pub(super) fn without_founding(start: &Start, dir: &Path) -> Start {
    let Start::Form { members, rebuild: true } = start else { return start.clone() };
    let is_aside = |entry: fs::DirEntry| entry.file_name().to_string_lossy().starts_with(ASIDE);
    let was_rebuilt = fs::read_dir(dir).into_iter().flatten().flatten().any(is_aside);
    if !was_rebuilt || dir.join(IDENTITY_FILE).exists() {
        return start.clone();
    }

    tracing::info!(
        "this directory holds damaged data of a cluster, so the process only joins: to create a cluster, empty it"
    );
    Start::Rebuild(members.clone())
}

/// Makes the group remove the old member, then sets its data aside. Meanwhile the process answers on `admin_port`.
pub(super) async fn rebuild(
    settings: &Settings,
    environment: &dyn MemberEnvironment,
    admin_port: TcpListener,
    urls: &[String],
    why: &str,
) -> anyhow::Result<()> {
    let path = settings.dir();
    let dir = DataDir::open(Arc::new(OsDisk), &path)?;
    let old = identity::read(&dir).ok().flatten().map(|found| (found.cluster.to_string(), found.member));
    let id = old.as_ref().map(|(_, id)| id);
    tracing::warn!(
        member = id,
        reason = why,
        "this member's data is damaged: rebuilding it from the other members. That needs a majority of intact members; \
         without one, use 'quorate recover' or restore a backup"
    );
    let access = Access::new(settings, environment.tls());
    let run = environment.env().random();
    let former = FormerSelf { identity: old, peer: settings.advertise_peer(), run };
    let waiting = Arc::new(Waiting::new(run, Vec::new()));
    let removed = tokio::select! {
        biased;
        removed = leave::remove_former_self(urls, &access, &former) => removed,
        never = waiting::answer(&admin_port, environment.tls(), &waiting) => match never {},
    };
    removed.context("cannot rebuild this member; its data directory was not changed")?;
    let loan = Reserve::open(Arc::new(OsDisk), path.clone()).lend(Borrower::Start);
    let aside = set_aside(&path, why)?;
    drop(loan);
    if let Some(aside) = aside {
        tracing::warn!(aside = %aside.display(), "the damaged data was set aside: delete it when you no longer need it");
    }
    drop(dir);
    Ok(())
}

fn set_aside(dir: &Path, why: &str) -> anyhow::Result<Option<PathBuf>> {
    let parts: Vec<&str> = PARTS.into_iter().filter(|part| dir.join(part).exists()).collect();
    if parts.is_empty() {
        return Ok(None);
    }
    let mut names = (1..).map(|n| dir.join(format!("{ASIDE}{n}")));
    let free = |aside: &PathBuf| parts.iter().all(|part| !aside.join(part).exists());
    let aside = names.find(free).context("no free directory name is left")?;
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

    #[test]
    fn damage_is_distinguished_from_other_errors() {
        let damaged = anyhow::Error::new(NodeError::Damaged("the log is corrupt".into())).context("while it starts");
        assert!(is_damage(&damaged));
        assert!(advise(damaged).to_string().contains("--rebuild"));
        let full = anyhow::Error::new(NodeError::Storage("no space left on device".into()));
        assert!(!is_damage(&full) && !advise(full).to_string().contains("--rebuild"));
        let unreadable = |source| anyhow::Error::new(IdentityError::Unreadable { path: "IDENTITY".into(), source });
        assert!(is_damage(&unreadable(CodecError::Checksum)));
        assert!(!is_damage(&unreadable(CodecError::Version { found: 9, expected: 1 })), "a newer program wrote it");
    }
}
