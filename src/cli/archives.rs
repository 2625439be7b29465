//! Finds and applies the changes of each tenant for `quorate restore`.

use std::path::Path;

use anyhow::{Context, ensure};
use quorate_keyspace::View;
use quorate_shard::backup::changed_users::ChangedUsers;
use quorate_shard::backup::changes::{ArchiveList, Changes, Until, replay, tenant_of_archive};
use quorate_shard::backup::{LoadedShards, utc};
use quorate_shard::catalog::DEFAULT_TENANT;

use super::progress::Line;

/// A state, and the log index that it includes.
type State = (View, u64);

/// The folder of `--changes`, and the archives beside it.
pub(super) struct Archives<'a> {
    given: Option<&'a Path>,
    list: ArchiveList,
    until: Option<Until>,
    /// The time that `default` has reached.
    default_ms: u64,
    lacking: Vec<String>,
}

fn is_of_default(dir: &Path) -> bool {
    tenant_of_archive(dir).is_none_or(|tenant| tenant == DEFAULT_TENANT)
}

impl<'a> Archives<'a> {
    pub(super) fn new(given: Option<&'a Path>, until: Option<Until>) -> anyhow::Result<Self> {
        ensure!(
            given.is_none_or(is_of_default) || !matches!(until, Some(Until::Index(_))),
            "an index for --until needs the changes of the tenant 'default'; nothing was changed. Pass a time"
        );
        let list = given.map(ArchiveList::around).transpose()?.unwrap_or_default();
        Ok(Self { given, list, until, default_ms: 0, lacking: Vec::new() })
    }

    /// Joins the shards of a tenant, and applies its changes if it has an archive. `default` must come first.
    pub(super) fn continue_tenant(&mut self, name: &str, shards: &LoadedShards<'_>) -> anyhow::Result<State> {
        let index = shards.head.index;
        if let Some(given) = self.given {
            // The changes put back the elements that are held for blocked clients, unless those were delivered.
            let view = shards.join(View::without_calls)?;
            let is_given = name == DEFAULT_TENANT && is_of_default(given);
            let archive = if is_given { Some(given) } else { self.list.continuing(name, &view)? };

            match archive {
                Some(archive) if name == DEFAULT_TENANT => {
                    let state = apply_changes(view, index, archive, self.until)?;
                    self.default_ms = state.0.now_ms();
                    return Ok(state);
                }
                Some(archive) => return self.apply_to_other(name, (view, index), archive),
                None => self.report_lack(name),
            }
        }
        Ok((shards.join(|view| view)?, index))
    }

    fn apply_to_other(&self, name: &str, (view, index): State, archive: &Path) -> anyhow::Result<State> {
        // An index means nothing in the log of another tenant.
        let until = match self.until {
            Some(Until::Index(_)) => Some(Until::Time(self.default_ms.max(view.now_ms()))),
            until => until,
        };
        eprintln!("Tenant {}:", name.escape_debug());
        apply_changes(view, index, archive, until).with_context(|| {
            format!(
                "cannot apply the changes of the tenant {name}. Pass an earlier time, or move {} away and restore that \
                 tenant afterwards with 'quorate tenant restore', to which the following applies",
                archive.display()
            )
        })
    }

    /// The tenants of the backup that have got no changes, although the operator has passed some.
    pub(super) fn lacking(self) -> Vec<String> {
        self.lacking
    }

    fn report_lack(&mut self, name: &str) {
        let shown = name.escape_debug();
        eprintln!(
            "Warning: the tenant {shown} gets no later changes, because no archive beside --changes continues it."
        );
        self.lacking.push(name.to_owned());
    }
}

/// Applies the changes in `dir` to a state with its log index, and shows the progress.
fn apply_changes(view: View, index: u64, dir: &Path, until: Option<Until>) -> anyhow::Result<State> {
    let changes = Changes::open(dir, &view, index, until)?;
    let mut line = Line::new();
    let mut changed_users = ChangedUsers::default();
    let (view, index) = replay(view, &changes, |records| {
        changed_users.note(records);
        if let Some(last) = records.last() {
            line.show(&format!("applying the changes of entry {}, {}", last.index, utc(last.time_ms)));
        }
    })?;
    line.end(&changes.describe_end(index, view.now_ms()));

    let (view, warning) = changed_users.disable_in(view)?;
    warning.inspect(|warning| eprintln!("{warning}"));
    Ok((view, index))
}
