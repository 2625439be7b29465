//! A progress line for a member that catches up: rewritten in place on a terminal, otherwise printed at intervals.

use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};

use quorate_cluster::api::{ApiError, MemberView, MembersView};

use super::http::{self, Client, Problem};
use super::table::bytes;

/// The pause between two requests for the progress. The admin interface does not push changes, and an operator is
/// waiting.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum interval between rewrites, to avoid flicker.
const REWRITE_EVERY: Duration = Duration::from_millis(50);
const ELSEWHERE: Duration = Duration::from_secs(5);
/// Silence after which a member that should be running counts as down.
const SILENCE: Duration = Duration::from_secs(30);

/// Waits until member `id` has caught up (and votes, if `votes`), and shows its progress. Errors are shown and retried,
/// because members and leaders may come and go meanwhile.
///
/// `runs` means that the member should already be running, so that prolonged silence is an error before the timeout.
pub(super) fn follow(client: &Client, id: u64, votes: bool, runs: bool, timeout: Duration) -> Result<(), Problem> {
    let begun = Instant::now();
    let mut heard = begun;
    let mut line = Line::new();
    loop {
        let view = client.get("/v1/members").and_then(|answer| http::view::<MembersView>(client, answer));
        let text = match view {
            Ok(view) => match view.members.iter().find(|member| member.id == id) {
                Some(member) if is_ready(member, votes) && !(votes && view.changing) => {
                    line.end(&format!("member {id} has caught up{}", if votes { " and is a voter" } else { "" }));
                    return Ok(());
                }
                Some(member) => {
                    if !is_silent(member) {
                        heard = Instant::now();
                    } else if runs && heard.elapsed() >= SILENCE {
                        line.end("");
                        return Err(silent(id));
                    }
                    describe(member, votes)
                }
                None => return Err(removed(id)),
            },
            Err(problem) => problem.to_string(),
        };
        if begun.elapsed() >= timeout {
            line.end("");
            return Err(Problem::Refused(ApiError::new(
                0,
                "not_yet",
                format!("member {id} has not caught up within {} s: {text}", timeout.as_secs()),
                "it stays in the cluster and continues to catch up; 'quorate member list' shows its progress",
            )));
        }
        line.show(&format!("member {id}: {text}"));
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn is_silent(member: &MemberView) -> bool {
    member.progress.is_none() && matches!(member.health.as_str(), "unreachable" | "unknown")
}

pub(super) fn removed(id: u64) -> Problem {
    let message = format!("member {id} is no longer in the cluster");
    http::refused("no_such_member", message, "it was removed while this command waited")
}

fn silent(id: u64) -> Problem {
    Problem::Refused(ApiError::new(
        0,
        "unreachable",
        format!("the leader has not reached member {id} for {} s", SILENCE.as_secs()),
        format!(
            "start the member, or check its peer address and its log, then promote it again; to remove it from the \
             cluster, run 'quorate member remove {id}'"
        ),
    ))
}

fn is_ready(member: &MemberView, votes: bool) -> bool {
    member.health == "ok" && member.progress.is_none() && (member.voter || !votes)
}

fn describe(member: &MemberView, votes: bool) -> String {
    match (&member.progress, member.health.as_str(), member.lag) {
        (Some(progress), _, _) if progress.total > 0 => {
            let percent = progress.bytes.min(progress.total) * 100 / progress.total;
            format!("received {percent:>3} % of a snapshot of {}", bytes(progress.total))
        }
        (Some(progress), _, _) => format!("received {} of a snapshot", bytes(progress.bytes)),
        _ if is_silent(member) => "waiting for the member to start".to_owned(),
        (None, _, Some(lag)) if lag > 0 => format!("{lag} entries behind"),
        (None, "ok", _) if votes && !member.voter => "caught up, waiting to become a voter".to_owned(),
        (None, "ok", _) => "caught up, waiting for the membership change to complete".to_owned(),
        (None, health, _) => health.to_owned(),
    }
}

pub(super) struct Line {
    terminal: bool,
    shown: Option<(String, Instant)>,
}

impl Line {
    pub(super) fn new() -> Self {
        Line { terminal: std::io::stderr().is_terminal(), shown: None }
    }

    pub(super) fn show(&mut self, text: &str) {
        if self.terminal {
            if self.shown.as_ref().is_some_and(|(_, at)| at.elapsed() < REWRITE_EVERY) {
                return;
            }
            eprint!("\r{text}\x1b[K");
            let _ = std::io::stderr().flush();
        } else {
            let old = self.shown.as_ref().is_some_and(|(shown, at)| shown == text || at.elapsed() < ELSEWHERE);
            if old {
                return;
            }
            eprintln!("{text}");
        }
        self.shown = Some((text.to_owned(), Instant::now()));
    }

    pub(super) fn end(&mut self, text: &str) {
        if self.terminal && self.shown.take().is_some() {
            eprint!("\r\x1b[K");
        }
        if !text.is_empty() {
            eprintln!("{text}");
        }
    }
}

/// Clears the line, so that an error does not continue it.
impl Drop for Line {
    fn drop(&mut self) {
        self.end("");
    }
}
