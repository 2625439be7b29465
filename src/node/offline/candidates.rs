//! Finds the replicas of one group from which a recovery can take its state.
//!
//! A replica has a state and a log, and either may be usable without the other. A state is useless if its checkpoint
//! cannot be loaded, and suspect if its member has *marked* it as damaged. The log of such a replica is still right, so
//! it continues an intact state.
//!
//! Invariants: a marked state is used only on request. If any log has entries that the newest state lacks, a warning
//! names them. Between states that differ, or that are in a dispute, only the operator chooses.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::rc::Rc;

use anyhow::{anyhow, bail, ensure};
use quorate_common::errors::with_causes;
use quorate_keyspace::{Parcel, View};
use quorate_raft::inspect::LogPlace;
use quorate_raft::{GroupId, MemberId, digest_of_state};
use quorate_shard::shard::engine::state_of;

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
    /// The only member whose state may be used. The logs of the others still continue it.
    pub(super) trusted: Option<MemberId>,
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
    /// The last entry and the digest of each unmarked state, if there are several to compare.
    digests: Vec<(LogPlace, [u8; 16])>,
}

impl Surveys {
    /// Whether no surveyed replica reaches this entry.
    fn lack(&self, entry: LogPlace) -> bool {
        self.replicas.first().is_none_or(|newest| newest.last_entry().recency() < entry.recency())
    }

    /// Whether the newest state is in a dispute, or differs from another one after the same entry.
    fn need_choice(&self) -> bool {
        self.replicas.first().is_some_and(|newest| {
            let equally_new = self.digests.iter().filter(|(last, _)| last.recency() == newest.last_entry().recency());
            newest.survey.is_disputed() || BTreeSet::from_iter(equally_new.map(|(_, digest)| digest)).len() > 1
        })
    }

    fn add(&mut self, replica: Replica) {
        self.replicas.push(replica);
        self.replicas.sort_by_key(|replica| Reverse(replica.last_entry().recency()));
    }
}

impl Search<'_> {
    pub(super) fn run(&self, marked_use: MarkedUse) -> anyhow::Result<Candidates> {
        let eligible = self.dirs.iter().filter(|dir| self.trusted.is_none_or(|id| id == dir.owner.member));
        let (marked, unmarked): (Vec<_>, Vec<_>) = eligible.partition(|dir| dir.mark_of(self.id).is_some());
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
            if let Some(error) = surveys.errors.into_iter().next() {
                return Err(error);
            }
            if let Some(id) = self.trusted {
                bail!(
                    "--trust names member {id}, but no directory has its replica of {}; nothing was changed",
                    self.name
                );
            }
            return Ok(Candidates::default());
        }

        if self.trusted.is_none() {
            ensure!(!surveys.need_choice(), self.demand_choice(&surveys));
            // An older replica that has not seen the end of a dispute may have lost it.
            surveys.replicas.retain(|replica| !replica.survey.is_disputed());
        }

        let mut warnings: Vec<String> = surveys.errors.iter().map(with_causes).collect();
        warnings.extend(marked.iter().map(|dir| self.describe_marked(dir, &surveys.replicas[0])));
        warnings.extend(self.describe_disputes().filter(|_| self.trusted.is_none()));
        let has_unused_marked = !marked.is_empty() && !uses_marked;
        warnings.extend(self.describe_logs(&surveys, has_unused_marked));
        Ok(Candidates { replicas: surveys.replicas, warnings })
    }

    /// Surveys the replicas in these directories. They follow other logs only if no replica has the newest entry by
    /// itself.
    fn survey(&self, dirs: &[&Rc<Directory>], surveys: &mut Surveys) -> anyhow::Result<()> {
        for dir in dirs {
            match dir.read(self.id, WHOLE_LOG, (self.parcel)()?, &[]) {
                Ok(Some((replica, keys))) => self.admit(replica, keys, surveys),
                Ok(None) => {}
                Err(error) => surveys.errors.push(error),
            }
        }

        for dir in dirs {
            if self.dirs.len() == 1 || self.log_beyond(surveys).is_none() {
                break;
            }
            match dir.read(self.id, WHOLE_LOG, (self.parcel)()?, self.dirs) {
                Ok(Some((replica, keys))) if surveys.lack(replica.last_entry()) => self.admit(replica, keys, surveys),
                Ok(_) => {}
                // A checkpoint that does not load fails in the same way again.
                Err(error) if surveys.errors.iter().any(|known| with_causes(known) == with_causes(&error)) => {}
                Err(error) => surveys.errors.push(error),
            }
        }
        Ok(())
    }

    /// Adds a surveyed replica to the candidates, unless it has lost a dispute and its member has not marked it yet.
    fn admit(&self, replica: Replica, keys: View, surveys: &mut Surveys) {
        let id = replica.dir.owner.member;
        if replica.mark.is_none() && self.trusted.is_none() {
            if replica.survey.losers.contains(&id) {
                let (name, dir) = (self.name, replica.dir.path().display());
                return surveys.errors.push(anyhow!(
                    "the data of {name} in {dir} is not used, because it has lost a dispute. To accept its possibly wrong \
                     values, pass --trust {name}={id}"
                ));
            }
            if self.dirs.len() > 1 {
                let digest = digest_of_state(&*state_of(keys), || true);
                surveys.digests.extend(digest.map(|digest| (replica.last_entry(), digest)));
            }
        }
        surveys.add(replica);
    }

    /// The error for a group whose replicas differ.
    fn demand_choice(&self, surveys: &Surveys) -> String {
        let name = self.name;
        let mut text = format!(
            "the data of {name} is disputed: its replicas have differed, and nothing shows which is right; nothing was \
             changed. Compare their data, and choose one of these, or restore a backup"
        );
        for dir in self.dirs.iter().filter(|dir| surveys.replicas.iter().any(|replica| Rc::ptr_eq(&replica.dir, dir))) {
            text += &format!("\n  --trust {name}={} uses {}", dir.owner.member, dir.path().display());
            if let Some(file) = dir.kept_files(self.id).into_iter().max() {
                text += &format!(", which has kept its data in {}", file.display());
            }
        }
        text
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

    pub(super) fn tenant(&self) -> &str {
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

    /// Warns of the files that comparisons have left. Below feature level 9, only they show a dispute.
    fn describe_disputes(&self) -> Option<String> {
        let file = self.dirs.iter().flat_map(|dir| dir.kept_files(self.id)).max()?;

        Some(format!(
            "the replicas of {} have differed before, as {} shows. If they still do, choose the right member with --trust",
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
