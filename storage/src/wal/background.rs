//! Runs work that must not delay the log: one job at a time, on a thread of its own, or inline where there are no
//! threads. The caller must collect the outcome of each job. No job outlives the log, whose directory may be opened
//! again or removed next.

use std::io;
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Instant;

/// A job.
pub(super) trait Work: Send + 'static {
    type Outcome: Send + 'static;

    fn run(self) -> Self::Outcome;
}

/// Where jobs run.
enum By<W: Work> {
    /// Inline, on the caller's thread.
    Caller(Option<W::Outcome>),
    Thread(mpsc::Sender<W>, mpsc::Receiver<W::Outcome>, JoinHandle<()>),
}

pub(super) struct Background<W: Work> {
    by: By<W>,
    /// Start time of a job whose outcome has not been taken yet.
    since: Option<Instant>,
}

impl<W: Work> Background<W> {
    pub(super) fn inline() -> Self {
        Self { by: By::Caller(None), since: None }
    }

    /// `notify` is called after each job.
    pub(super) fn thread(name: &str, notify: impl Fn() + Send + 'static) -> io::Result<Self> {
        let (give, todo) = mpsc::channel::<W>();
        let (done, take) = mpsc::channel();
        let thread = std::thread::Builder::new().name(name.into()).spawn(move || {
            for work in todo {
                if done.send(work.run()).is_err() {
                    return;
                }
                notify();
            }
        })?;
        Ok(Self { by: By::Thread(give, take, thread), since: None })
    }

    pub(super) fn start(&mut self, work: W) {
        // A lost outcome could be a failed sync, which the kernel reports only once.
        assert!(self.since.is_none(), "invariant: a job starts only after the last outcome was taken");

        let begun = Instant::now();
        let taken = match &mut self.by {
            By::Caller(outcome) => {
                *outcome = Some(work.run());
                true
            }
            // If the thread is gone, `take` returns `None`.
            By::Thread(give, ..) => give.send(work).is_ok(),
        };
        self.since = taken.then_some(begun);
    }

    /// Start time of the current job.
    pub(super) fn busy_since(&self) -> Option<Instant> {
        self.since
    }

    /// The outcome of the last job, once it is done. With `wait`, blocks until then. `None` if there was no job.
    pub(super) fn take(&mut self, wait: bool) -> Option<W::Outcome> {
        self.since?;
        let outcome = match &mut self.by {
            By::Caller(outcome) => outcome.take(),
            By::Thread(_, take, _) if wait => take.recv().ok(),
            By::Thread(_, take, _) => take.try_recv().ok(),
        };
        if outcome.is_some() || wait {
            self.since = None;
        }
        outcome
    }
}

impl<W: Work> Drop for Background<W> {
    fn drop(&mut self) {
        if let By::Thread(give, _, thread) = std::mem::replace(&mut self.by, By::Caller(None)) {
            drop(give);
            // A job that panicked has ended, too.
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    struct Slow(mpsc::Sender<()>);

    impl Work for Slow {
        type Outcome = ();

        fn run(self) {
            std::thread::sleep(Duration::from_millis(100));
            self.0.send(()).unwrap();
        }
    }

    #[test]
    fn no_job_runs_after_the_drop() {
        let (done, is_done) = mpsc::channel();
        let mut background = Background::thread("slow", || {}).unwrap();
        background.start(Slow(done));
        drop(background);
        assert_eq!(is_done.try_recv(), Ok(()));
    }
}
