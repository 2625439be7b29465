//! A parsed command of a link, and the shards that it needs.

use crate::spec::{Command, Handler, Sharding};

/// A command of a batch, or its share for one shard.
pub(super) struct Call<'a> {
    /// Its offset in the batch.
    pub(super) at: usize,
    pub(super) db: u16,
    pub(super) args: Vec<&'a [u8]>,
    /// `None` for the link's own commands, and for unknown ones.
    pub(super) row: Option<(&'static Command<Handler>, usize)>,
    pub(super) keys: Vec<&'a [u8]>,
    pub(super) target: Target,
    /// A later command across shards depends on it.
    pub(super) runs_on_copies: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    Owner(usize),
    All,
    Across,
}

impl Call<'_> {
    /// The number of arguments for each key, if each shard can run the command for its own keys.
    pub(super) fn width(&self) -> Option<usize> {
        let (command, _) = self.row.filter(|(command, _)| matches!(command.handler, Handler::Write(_)))?;
        let (Sharding::Split(width, _) | Sharding::SplitInLinks(width)) = command.meta.sharding else { return None };
        (self.args.len() - 1).is_multiple_of(width).then_some(width)
    }

    pub(super) fn is_script(&self) -> bool {
        self.row.is_some_and(|(command, _)| matches!(command.handler, Handler::Script(_)))
    }
}
