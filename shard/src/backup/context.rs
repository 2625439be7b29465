//! What the schedule of the backups and the taking of turns share.

use std::io;
use std::sync::Arc;

use quorate_common::config::Settings;
use quorate_common::env::Env;
use quorate_common::metrics::Metrics;
use quorate_raft::{Group, blocking};

use crate::member::Member;
use crate::packing::Packing;

/// What the backups need from their member.
#[derive(Clone)]
pub(super) struct Context {
    pub(super) group: Group,
    /// `None` if only the group is backed up.
    pub(super) member: Option<Arc<Member>>,
    pub(super) settings: Settings,
    pub(super) env: Arc<dyn Env>,
    pub(super) metrics: Arc<Metrics>,
}

impl Context {
    /// Whether this member knows the feature level, on which its [packing](Context::packing) depends.
    pub(super) fn is_level_known(&self) -> bool {
        let meta = self.member.as_ref().and_then(|member| member.meta());
        meta.is_none_or(|meta| meta.engine().is_level_known())
    }

    /// How this member writes files now. After an error, it must write none.
    pub(super) async fn packing(&self) -> io::Result<Packing> {
        let meta = self.member.as_ref().and_then(|member| member.meta());
        let level = meta.map_or(0, |meta| meta.engine().level());
        if self.settings.backup_key_file().is_none() {
            return Packing::of_member(&self.settings, level);
        }

        let settings = self.settings.clone();
        blocking(move || Packing::of_member(&settings, level)).await.flatten()
    }
}
