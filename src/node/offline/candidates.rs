//! Finds the replicas of one group from which a recovery can take its state.
//!
//! A replica has a state and a log, and either may be usable without the other. A state is useless if its checkpoint
//! cannot be loaded, and suspect if its member has *marked* it as damaged. The log of such a replica is still right, so
//! it continues an intact state.
//!
//! Invariants: a marked state is used only on request. If any log has entries that the newest state lacks, a warning
//! names them.

use std::cmp::Reverse;
use std::rc::Rc;

use anyhow::anyhow;
use quorate_common::errors::with_causes;
use quorate_keyspace::Parcel;
use quorate_raft::GroupId;
use quorate_raft::inspect::LogPlace;

use super::survey::{Directory, Replica, WHOLE_LOG};

/// When a recovery uses a state that is marked as damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MarkedUse {
    Never,
    /// If the group has no intact state.
    IfAlone,
    /// Also if that keeps entries to which no intact state leads.
    IfNewer,
}

/// A search for the replicas of one group.
pub(super) struct Search<'a> {
    pub(super) dirs: &'a [Rc<Directory>],
    pub(super) id: GroupId,
    /// The name of its tenant or shard.
    pub(super) name: &'a str,
    /// Loads the parcel that each survey of a move's target consumes.
    pub(super) parcel: &'a dyn Fn() -> anyhow::Result<Option<Parcel>>,
}

/// The result of a search.
#[derive(Default)]
pub(super) struct Candidates {
    /// The usable replicas, the newest first.
    pub(super) replicas: Vec<Replica>,
    /// Describes the other replicas, and the entries that are lost.
    pub(super) warnings: Vec<String>,
}

/// The results of the surveys so far.
#[derive(Default)]
struct Surveys {
    /// The newest first. Of equal ones, the one that was surveyed first.
    replicas: Vec<Replica>,
    errors: Vec<anyhow::Error>,
}

impl Surveys {
    /// Whether no surveyed replica reaches this entry.
    fn lack(&self, entry: LogPlace) -> bool {
        self.replicas.first().is_none_or(|newest| newest.last_entry().recency() < entry.recency())
    }

    fn add(&mut self, replica: Replica) {
        self.replicas.push(replica);
        self.replicas.sort_by_key(|replica| Reverse(replica.last_entry().recency()));
    }
}

impl Search<'_> {
    pub(super) fn run(&self, marked_use: MarkedUse) -> anyhow::Result<Candidates> {
        let (marked, unmarked): (Vec<_>, Vec<_>) = self.dirs.iter().partition(|dir| dir.mark_of(self.id).is_some());
        let mut surveys = Surveys::default();
        self.survey(&unmarked, &mut surveys)?;

        let uses_marked = match marked_use {
            MarkedUse::Never => false,
            MarkedUse::IfAlone => surveys.replicas.is_empty(),
            MarkedUse::IfNewer => surveys.replicas.is_empty() || self.log_beyond(&surveys).is_some(),
        };
        if uses_marked {
            self.survey(&marked, &mut surveys)?;
        }

        // An unusable replica is fatal only if no other one can stand in. Its group must not pass for one without data.
        if surveys.replicas.is_empty() {
            if let Some(dir) = marked.first().filter(|_| !uses_marked) {
                return Err(self.refusal(dir, &surveys.errors));
            }
            return surveys.errors.into_iter().next().map_or(Ok(Candidates::default()), Err);
        }

        let mut warnings: Vec<String> = surveys.errors.iter().map(with_causes).collect();
        warnings.extend(marked.iter().map(|dir| self.describe_marked(dir, &surveys.replicas[0])));
        warnings.extend(self.describe_disputes());
        let has_unused_marked = !marked.is_empty() && !uses_marked;
        warnings.extend(self.describe_logs(&surveys, has_unused_marked));
        Ok(Candidates { replicas: surveys.replicas, warnings })
    }

    /// Surveys the replicas in these directories. They follow other logs only if no replica has the newest entry by
    /// itself.
    fn survey(&self, dirs: &[&Rc<Directory>], surveys: &mut Surveys) -> anyhow::Result<()> {
        for dir in dirs {
            match dir.read(self.id, WHOLE_LOG, (self.parcel)()?, &[]) {
                Ok(Some((replica, _keys))) => surveys.add(replica),
                Ok(None) => {}
                Err(error) => surveys.errors.push(error),
            }
        }

        for dir in dirs {
            if self.dirs.len() == 1 || self.log_beyond(surveys).is_none() {
                break;
            }
            match dir.read(self.id, WHOLE_LOG, (self.parcel)()?, self.dirs) {
                Ok(Some((replica, _keys))) if surveys.lack(replica.last_entry()) => surveys.add(replica),
                Ok(_) => {}
                // A checkpoint that does not load fails in the same way again.
                Err(error) if surveys.errors.iter().any(|known| with_causes(known) == with_causes(&error)) => {}
                Err(error) => surveys.errors.push(error),
            }
        }
        Ok(())
    }

    /// The directory with the newest log of the group, and its last entry.
    fn newest_log(&self) -> Option<(&Rc<Directory>, LogPlace)> {
        let ends = self.dirs.iter().filter_map(|dir| Some((dir, dir.end_of_log(self.id)?)));
        ends.max_by_key(|(_, last)| last.recency())
    }

    /// The newest log, if no surveyed replica reaches its end.
    fn log_beyond(&self, surveys: &Surveys) -> Option<(&Rc<Directory>, LogPlace)> {
        self.newest_log().filter(|(_, last)| surveys.lack(*last))
    }

    fn tenant(&self) -> &str {
        self.name.split_once(':').map_or(self.name, |(tenant, _shard)| tenant)
    }

    /// The error for a group whose only usable states are marked.
    fn refusal(&self, marked: &Directory, errors: &[anyhow::Error]) -> anyhow::Error {
        let mut text = format!(
            "no directory has an intact replica of {}; nothing was changed. Add the directory of another member with \
             --dir, restore a backup, or accept possibly wrong values with --allow-damaged\n  \
             {} is marked as damaged: {}",
            self.name,
            marked.path().display(),
            marked.mark_of(self.id).unwrap_or_default()
        );
        for error in errors {
            text += &format!("\n  {}", with_causes(error));
        }
        anyhow!(text)
    }

    /// Warns of the files that comparisons have left. No marker says which side of a dispute is right.
    fn describe_disputes(&self) -> Option<String> {
        let file = self.dirs.iter().flat_map(|dir| dir.kept_files(self.id)).max()?;

        Some(format!(
            "the replicas of {} have differed before, as {} shows. If they still do, name the right member's directory first, or \
             only that one",
            self.name,
            file.display()
        ))
    }

    fn describe_marked(&self, dir: &Rc<Directory>, chosen: &Replica) -> String {
        let outcome =
            if Rc::ptr_eq(dir, &chosen.dir) { "is used on request, and may have wrong values" } else { "is not used" };
        let mark = dir.mark_of(self.id).unwrap_or_default();
        format!(
            "the data of {} in {} {outcome}, because it is marked as damaged: {mark}",
            self.name,
            dir.path().display()
        )
    }

    /// Reports the entries that the newest replica has from another log, or has to do without.
    fn describe_logs(&self, surveys: &Surveys, has_unused_marked: bool) -> Option<String> {
        let name = self.name;
        let chosen = &surveys.replicas[0];
        let reached = chosen.last_entry().index;
        let source = chosen.dir.path().display();

        let Some((dir, last)) = self.log_beyond(surveys) else {
            let (dir, _) = self.newest_log().filter(|_| !chosen.other_logs.is_empty())?;
            let log = dir.path().display();
            return Some(format!(
                "{name} gets its data from {source}, and the later entries up to {reached} from the log in {log}"
            ));
        };

        let mut text = format!(
            "writes of {name} are LOST: the log in {} goes on to entry {} of term {}, but the data in {source} \
             ends at entry {reached}, and no log connects the two. Add the directory of another member with --dir",
            dir.path().display(),
            last.index,
            last.term
        );
        if has_unused_marked {
            text += &format!(", or try the marked data with --allow-damaged {}", self.tenant());
        }
        Some(text)
    }
}
