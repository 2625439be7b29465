//! Creates a cluster of one member from a backup.
//!
//! A backup begins with the state of `default`, which becomes the meta group. Each further tenant in it becomes a
//! tenant with one shard.

use std::collections::BTreeSet;
use std::fs;
use std::io::BufReader;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, bail};
use quorate_common::env::{Env, SystemEnv};
use quorate_keyspace::View;
use quorate_keyspace::acl::DEFAULT;
use quorate_raft::{Catalog, CatalogChange, Identity, Member, MemberId, NewGroup, NewNode};
use quorate_shard::backup::changes::without_link;
use quorate_shard::backup::{self, Facts, LoadedShards};
use quorate_shard::catalog::{DEFAULT_TENANT, RecordExtension};
use quorate_shard::objects;
use quorate_shard::shard::engine::state_of;
use quorate_shard::tenant::Configuration;
use quorate_storage::backup::Reader;
use quorate_storage::disk::OsDisk;
use quorate_storage::identity::DataDir;

use super::CreatedGroup;
use super::install::{self, DRAFT, first_replica_dir, record_with_only_replica};
use crate::node::identity::MemberIdentity;
use crate::node::{META_GROUP, users};

/// The id of the new cluster's member.
const MEMBER: MemberId = 1;

/// Creates a new single-member group from a backup, in a directory that belongs to no member. The caller has loaded the
/// state of `default`, with the log index of its last change. `choose` returns the same for each other tenant.
///
/// # Errors
/// If the file cannot be loaded, the directory is in use, or the disk fails. The text is for operators.
pub(crate) fn restore(
    file: &Path,
    (view, changed_index): (View, u64),
    mut facts: Facts,
    dir: &Path,
    mut choose: impl FnMut(&str, &LoadedShards<'_>) -> anyhow::Result<(View, u64)>,
) -> anyhow::Result<(CreatedGroup, Facts)> {
    let view = first_state(view)?;
    facts.keys = view.keys();
    let stored_users = view.users().clone();

    let lock = DataDir::open(Arc::new(OsDisk), dir)?;
    check_is_empty(dir)?;

    // The new log continues where that of the backup has ended.
    let content = backup::unpack(file, objects::open(file)?)?;
    let head = Reader::open(BufReader::new(content))?.head().clone();
    let index = changed_index.max(head.index);
    let owner = MemberIdentity::of_new_cluster(MEMBER);
    let meta_group = NewGroup {
        identity: owner.for_raft(),
        member: Member::default(),
        at: (head.term, head.leader, index),
        gone: BTreeSet::new(),
        next_member: MEMBER + 1,
    };

    // The meta group is written last, because its catalog lists the others.
    let draft = install::write_draft(dir, |node, draft| {
        let catalog = if facts.tenants.is_empty() {
            Catalog::default()
        } else {
            add_tenants(file, dir, node, draft, owner.for_raft(), |name, shards| {
                let (view, index) = choose(name, shards)?;
                facts.tenants.insert(name.to_owned(), view.keys());
                Ok((view, index))
            })?
        };
        Ok(node.add(draft, META_GROUP, &meta_group, catalog, &*state_of(view))?)
    })?;

    let group = owner.cluster.to_string();
    let kept = install::commit(dir, &draft, owner)?;
    if stored_users.version > 0 {
        users::mark(&lock)?;
    }
    if stored_users.definition(DEFAULT.as_bytes()).is_some_and(|default| default.passwords.follow_requirepass()) {
        Configuration::note_restore(lock.disk().clone(), lock.path());
    }

    drop(lock);
    Ok((CreatedGroup { group, member: MEMBER, index, kept }, facts))
}

/// The state with which a tenant of the backup begins in the new cluster.
fn first_state(view: View) -> anyhow::Result<View> {
    Ok(without_link(view)?.after_lost_history(SystemEnv.wall_ms()))
}

/// Accepts only this process's lock, and the draft of an interrupted restore, which is replaced.
fn check_is_empty(dir: &Path) -> anyhow::Result<()> {
    for entry in fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name != "LOCK" && name != DRAFT {
            bail!("{} is not empty: it contains {name}. Choose an empty or new directory", dir.display());
        }
    }
    Ok(())
}

/// Writes a group into the `draft` for each tenant of the backup but `default`. Returns the catalog that lists them.
fn add_tenants(
    file: &Path,
    dir: &Path,
    node: &NewNode,
    draft: &Path,
    identity: Identity,
    mut choose: impl FnMut(&str, &LoadedShards<'_>) -> anyhow::Result<(View, u64)>,
) -> anyhow::Result<Catalog> {
    let mut catalog = Catalog::default();
    let input = objects::open(file)?;
    let is_wanted = |name: Option<&str>| name != Some(DEFAULT_TENANT);

    backup::load_shards_in(backup::flash_dir_for(file, dir), None, file, input, is_wanted, |tenant, shards| {
        let head = &shards.head;
        let tenant = tenant.context("a tenant has no name")?;
        let (view, index) = choose(&tenant.name, &shards)?;

        let id = catalog.next_id();
        let group = NewGroup::dependent(identity, (head.term, head.leader, index.max(head.index)));
        let state = state_of(first_state(view)?);
        node.add(&first_replica_dir(draft, id), id, &group, Catalog::default(), &*state)?;

        catalog.apply(&CatalogChange::Create(record_with_only_replica(MEMBER, tenant, RecordExtension::default())));
        Ok::<(), anyhow::Error>(())
    })?;
    Ok(catalog)
}
