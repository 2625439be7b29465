//! Keeps the replicated settings and users of `default` in step with this member's configuration.
//!
//! Commands change that state too, and the other members have files of their own. So a member that starts applies only
//! the lines that have changed since it last read or wrote them (`lines.rs`), which a file records (`record.rs`).
//! Without that record it applies nothing, and its status names the lines that differ from the cluster.
//!
//! One more rule holds for `requirepass`: a member that starts with it gives that password to a cluster without one.

mod applying;
mod differences;
mod lines;
mod record;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use parking_lot::Mutex;
use quorate_common::acl::UserList;
use quorate_common::config::{EVENTS, Settings};
use quorate_raft::Signal;
use quorate_storage::disk::Disk;

use self::lines::{Lines, REQUIREPASS, Reading, USER};
use self::record::{Record, RecordFile};

/// What this member's configuration says about replicated state, and what it said before.
pub struct Configuration {
    file: RecordFile,
    state: Mutex<State>,
    /// Held while the file is written, so that an older record cannot replace a newer one.
    writing: tokio::sync::Mutex<()>,
    has_changes: bool,
    is_applied: AtomicBool,
    became_applied: Signal,
}

struct State {
    reading: Reading,
    record: Record,
    /// What the file holds.
    stored: Option<Record>,
}

impl State {
    /// Records that the cluster has the present value of this line.
    fn accept(&mut self, name: &str) {
        match self.reading.lines.get(name) {
            Some(line) => self.record.lines.insert(name.to_owned(), line.clone()),
            None => self.record.lines.remove(name),
        };
    }
}

impl Configuration {
    /// Reads the record in the data directory. Call this before the cluster's values replace those in `settings`.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, settings: &Settings, users: Option<UserList>) -> Self {
        let file = RecordFile::new(disk, dir);
        let stored = file.read();
        let reading = Reading::new(settings, users);
        let mut record = stored.clone().unwrap_or_else(|| Record::new(reading.lines.clone()));
        if record.is_of_restore {
            record = Record::new(reading.lines.clone());
            record.lines.remove(REQUIREPASS);
        }

        // A line may have moved between the file and the flags.
        let mut state = State { reading, record, stored };
        let changed = state.reading.changed_since(&state.record.lines);
        let unchanged = Vec::from_iter(state.reading.lines.keys().filter(|name| !changed.contains(name)).cloned());
        unchanged.iter().for_each(|name| state.accept(name));

        Self {
            file,
            state: Mutex::new(state),
            writing: tokio::sync::Mutex::default(),
            has_changes: !changed.is_empty(),
            is_applied: AtomicBool::new(false),
            became_applied: Signal::default(),
        }
    }

    /// Lets the `requirepass` of the next start replace that of the backup in this directory, which may be revoked.
    pub fn note_restore(disk: Arc<dyn Disk>, dir: &Path) {
        let mut record = Record::new(Lines::new());
        record.is_of_restore = true;
        RecordFile::new(disk, dir).write(&record);
    }

    /// Whether an earlier start has read users.
    pub fn has_recorded_users(&self) -> bool {
        self.state.lock().record.lines.keys().any(|name| name.starts_with(USER))
    }

    /// Whether this start has found changed lines.
    pub fn has_changes(&self) -> bool {
        self.has_changes
    }

    /// Whether `requirepass` has changed, and the cluster does not have it yet.
    pub fn has_new_password(&self) -> bool {
        self.changed_lines().iter().any(|name| name == REQUIREPASS)
    }

    fn changed_lines(&self) -> Vec<String> {
        let state = self.state.lock();
        state.reading.changed_since(&state.record.lines)
    }

    /// Waits until the cluster has all changes of this start that it can accept now.
    pub async fn until_applied(&self) {
        self.became_applied.until(|| self.is_applied.load(SeqCst)).await;
    }

    fn set_applied(&self) {
        self.is_applied.store(true, SeqCst);
        self.became_applied.notify();
    }

    /// Records that the configuration has these users, and that they are the cluster's: after ACL LOAD and ACL SAVE.
    pub async fn note_users(&self, settings: &Settings, users: UserList) {
        self.update(|state| {
            state.reading.replace_users(settings, users);
            let changed = state.reading.changed_since(&state.record.lines);
            changed.iter().filter(|name| name.starts_with(USER)).for_each(|name| state.accept(name));
        })
        .await;
    }

    /// Records the lines that CONFIG REWRITE has written. A flag overrides its line at the next start, too.
    pub async fn note_rewrite(&self, settings: &Settings) {
        let mut written = lines::of_settings(settings);
        self.update(|state| {
            for name in [REQUIREPASS, EVENTS] {
                let has_flag = state.reading.lines.get(name).is_some_and(|line| !line.is_in_file);
                if let Some(line) = written.remove(name).filter(|_| !has_flag) {
                    state.reading.lines.insert(name.to_owned(), line);
                    state.accept(name);
                }
            }
        })
        .await;
    }

    /// Changes the state, and writes its record unless the file has that.
    async fn update(&self, change: impl FnOnce(&mut State)) {
        let _one_writer = self.writing.lock().await;
        let record = {
            let mut state = self.state.lock();
            change(&mut state);
            let record = state.record.clone();
            if state.stored.replace(record.clone()).as_ref() == Some(&record) {
                return;
            }
            record
        };
        self.file.write(&record);
    }
}
