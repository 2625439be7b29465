//! Removes the member from the group that this process was before it lost its data.
//!
//! The group loses a replica if this removes another member. So the data directory has to show the former identity, or
//! the member has this process's address for peers and its admin address leads to this process. A copied address, or
//! that of a machine that is only switched off, does not. In any case the leader must not reach the member: if it
//! answers, this process is a second one under its name.

use std::time::Duration;

use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};

use crate::api::{ApiError, MemberView, MembersView, NotJoined};
use crate::join::{ATTEMPT, Access, JoinError, PAUSES, Target, parse};

/// Timeout for an answer from this process.
const OWN_ANSWER: Duration = Duration::from_secs(3);
/// How long to retry a rejection. Another member may just be returning, and the others may still consider a stopped
/// member alive.
const TIMEOUT: Duration = Duration::from_secs(30);

/// What identifies the member that this process was.
#[derive(Clone, Debug)]
pub struct FormerSelf {
    /// Its group's UUID and its id, if the data directory still shows them.
    pub identity: Option<(String, u64)>,
    /// The address for peers of this process.
    pub peer: String,
    /// The [`run`](super::api::Candidate::run) with which this process answers on its admin port.
    pub run: u64,
}

/// Why an old member was not removed. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LeaveError {
    /// The address is invalid.
    #[error(transparent)]
    Url(#[from] JoinError),
    /// The group would lose its majority without the member, or rejected the caller's credentials.
    #[error("{url} rejected the removal of member {id}: {}. {}", error.message, error.hint)]
    Refused {
        /// The address that answered.
        url: String,
        /// The old member.
        id: u64,
        /// The response.
        error: ApiError,
    },
    /// The data directory belongs to another group, in which the same ids are other members.
    #[error(
        "the data directory belongs to cluster {own}, but {url} to cluster {group}: use an address of the same \
         cluster, or join this one with an empty directory"
    )]
    OtherGroup {
        /// The address that answered.
        url: String,
        /// Its group.
        group: String,
        /// The group in the data directory.
        own: String,
    },
    /// The member at this process's address may be another one.
    #[error(
        "member {id} has the peer address {peer}, and its admin address {admin} does not lead to this process: check \
         advertise-peer and advertise-admin, or remove that member if its disk is lost"
    )]
    NotProven {
        /// The member.
        id: u64,
        /// Its address for peers.
        peer: String,
        /// Its admin address.
        admin: String,
    },
    /// The member is running.
    #[error(
        "member {id} is running at {peer}, so this process cannot take its place; nothing was changed. If you have copied \
         its settings or its data, give this process its own 'advertise-peer' and an empty data directory"
    )]
    Alive {
        /// The old member.
        id: u64,
        /// Its address.
        peer: String,
    },
}

/// The result of one attempt.
enum Attempt {
    Gone,
    /// The group rejected the removal for now.
    No(LeaveError),
    /// Removed one; check for another.
    Again,
    /// The request could not be sent.
    Later(String),
}

fn tell(target: &Target, last: &mut String, problem: String) {
    if problem != *last {
        tracing::warn!(url = target.url, "cannot remove the old member yet, retrying: {problem}");
    }
    *last = problem;
}

/// Makes the group remove this process's former self. Returns once there is none. Waits as long as no member answers.
pub async fn remove_former_self(urls: &[String], access: &Access, former: &FormerSelf) -> Result<(), LeaveError> {
    let targets = Target::all(urls, access)?;
    let begun = Instant::now();
    let mut pauses = PAUSES;
    let mut last = String::new();
    loop {
        for target in &targets {
            match attempt(target, access, former).await? {
                Attempt::Gone => return Ok(()),
                Attempt::No(error) if begun.elapsed() >= TIMEOUT => return Err(error),
                Attempt::No(error) => tell(target, &mut last, error.to_string()),
                Attempt::Again => {}
                Attempt::Later(problem) => tell(target, &mut last, problem),
            }
        }
        sleep(pauses.next_pause()).await;
    }
}

/// Like [`remove_former_self`], with a single attempt. Returns the reason if the former self may still be there.
pub(crate) async fn try_to_remove(target: &Target, access: &Access, former: &FormerSelf) -> Result<(), String> {
    match attempt(target, access, former).await {
        Ok(Attempt::Gone | Attempt::Again) => Ok(()),
        Ok(Attempt::Later(problem)) => Err(problem),
        Ok(Attempt::No(error)) | Err(error) => Err(error.to_string()),
    }
}

async fn attempt(target: &Target, access: &Access, former: &FormerSelf) -> Result<Attempt, LeaveError> {
    let has_id = |member: &MemberView| former.identity.as_ref().is_some_and(|(_, id)| *id == member.id);
    let is_old = |member: &MemberView| has_id(member) || member.peer == former.peer;
    let view = match ask(target, "GET", "/v1/members", access).await {
        Ok(answer) => match serde_json::from_value::<MembersView>(answer) {
            Ok(view) => view,
            Err(error) => return Ok(Attempt::Later(format!("unexpected response: {error}"))),
        },
        Err(error) => return Ok(refused(target, former.identity.as_ref().map_or(0, |(_, id)| *id), error)),
    };
    if let Err(problem) = access.check_group(&view.group) {
        return Ok(Attempt::Later(problem));
    }
    if let Some((own, _)) = former.identity.as_ref().filter(|(own, _)| *own != view.group) {
        return Err(LeaveError::OtherGroup { url: target.url.clone(), group: view.group, own: own.clone() });
    }
    if !is_of_leader(&view) {
        return Ok(match no_majority_without(&view.members, is_old) {
            Some((id, error)) => Attempt::No(LeaveError::Refused { url: target.url.clone(), id, error }),
            None => Attempt::Later("no leader has answered".to_owned()),
        });
    }
    let Some(old) = view.members.iter().find(|member| is_old(member)) else { return Ok(Attempt::Gone) };
    let (id, peer) = (old.id, old.peer.clone());
    if !matches!(old.health.as_str(), "unreachable" | "lost data") {
        return Ok(Attempt::No(LeaveError::Alive { id, peer }));
    }
    if !has_id(old) && !leads_to(&target.url_of(&old.admin), former.run, access).await {
        return Ok(Attempt::No(LeaveError::NotProven { id, peer, admin: old.admin.clone() }));
    }
    tracing::warn!(member = id, url = target.url, "removing the old member from the cluster");
    match ask(target, "DELETE", &format!("/v1/members/{id}"), access).await {
        // Check again: one member may have the id and another one the address.
        Ok(_) => Ok(Attempt::Again),
        Err(error) => Ok(refused(target, id, error)),
    }
}

/// Whether the leader has answered. Only its view shows who is alive, and only that has the leader's lag.
fn is_of_leader(view: &MembersView) -> bool {
    view.members.iter().any(|member| Some(member.id) == view.leader && member.lag.is_some())
}

/// Whether the process with this [`run`](FormerSelf::run) answers at an admin address.
async fn leads_to(url: &str, run: u64, access: &Access) -> bool {
    let Ok(target) = Target::parse(url, access) else { return false };
    // The address may be a stranger's, who must not learn the token.
    let access = Access { token: None, ..access.clone() };
    match timeout(OWN_ANSWER, target.request("GET", "/v1/status", &access, b"")).await {
        Ok(Ok((_, body))) => parse::<NotJoined>(&body).is_ok_and(|answer| answer.candidate.run == run),
        _ => false,
    }
}

/// Why a group without a leader cannot remove the old member: too few other voters are reachable for an election.
fn no_majority_without(members: &[MemberView], is_old: impl Fn(&MemberView) -> bool) -> Option<(u64, ApiError)> {
    let old = members.iter().find(|member| member.voter && is_old(member))?;
    let voters = members.iter().filter(|member| member.voter);
    let (all, reached) =
        (voters.clone().count(), voters.filter(|member| !is_old(member) && member.health != "unreachable").count());
    let needed = all / 2 + 1;
    (reached < needed).then(|| {
        let message = format!(
            "the cluster has no leader: without this member, {reached} voters are reachable, and a majority needs \
             {needed}"
        );
        (old.id, ApiError::new(409, "no_quorum", message, "restart the other voters first"))
    })
}

fn refused(target: &Target, id: u64, error: ApiError) -> Attempt {
    let later = error.status >= 500 || error.status == 429 || matches!(error.code.as_str(), "busy" | "unknown");
    match error.status {
        404 => Attempt::Again,
        _ if later => Attempt::Later(error.message),
        _ => Attempt::No(LeaveError::Refused { url: target.url.clone(), id, error }),
    }
}

async fn ask(target: &Target, method: &str, path: &str, access: &Access) -> Result<Value, ApiError> {
    let unavailable = |why: String| ApiError::new(503, "unavailable", why, "");
    let (status, body) = match timeout(ATTEMPT, target.request(method, path, access, b"")).await {
        Ok(Ok(answer)) => answer,
        Ok(Err(error)) => return Err(unavailable(error.to_string())),
        Err(_) => return Err(unavailable(format!("no response within {} s", ATTEMPT.as_secs()))),
    };
    if status == 200 {
        return parse(&body).map_err(unavailable);
    }
    let error: Option<ApiError> = parse(&body).ok();
    Err(match error {
        Some(error) => ApiError { status, ..error },
        None => ApiError::new(status, "unknown", format!("it answered with status {status}"), ""),
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::super::waiting::{Waiting, answer};
    use super::*;

    /// Answers for a group in which member 1 leads and member 3 has the address `p3` for peers. Ends with the first
    /// request to remove a member, and returns it.
    async fn removal(port: &TcpListener, health: &str, admin: &str, is_leader: bool) -> String {
        let member = |id: u64, health: &str, admin: &str, lag: Option<u64>| {
            json!({"id": id, "role": "follower", "voter": true, "peer": format!("p{id}"), "client": "", "admin": admin,
                "health": health, "lag": lag})
        };
        let members =
            [member(1, "ok", "", is_leader.then_some(0)), member(2, "ok", "", None), member(3, health, admin, None)];
        let view = json!({"members": members, "leader": 1, "term": 1, "group": "g"}).to_string();
        loop {
            let (mut stream, _) = port.accept().await.unwrap();
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                assert_ne!(stream.read_buf(&mut request).await.unwrap(), 0);
            }
            let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{view}", view.len());
            stream.write_all(head.as_bytes()).await.unwrap();
            stream.shutdown().await.unwrap();
            if request.starts_with(b"DELETE") {
                return String::from_utf8_lossy(&request).lines().next().unwrap_or_default().to_owned();
            }
        }
    }

    #[tokio::test]
    async fn only_the_former_self_is_removed() {
        let bind = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (group, own, copy) = (bind().await, bind().await, bind().await);
        let [url, here, elsewhere] = [&group, &own, &copy].map(|port| port.local_addr().unwrap().to_string());
        let target = Target::parse(&url, &Access::default()).unwrap();
        let [this, other] = [7, 8].map(|run| Arc::new(Waiting::new(run, Vec::new())));
        let attempt = async |identity: Option<(&str, u64)>, health: &str, admin: &str, is_leader: bool| {
            let identity = identity.map(|(group, id)| (group.to_owned(), id));
            let former = FormerSelf { identity, peer: "p3".to_owned(), run: 7 };
            let access = Access::default();
            let (mut removed, mut result) = (None, None);
            let (mut serve, mut attempt) = (
                Box::pin(removal(&group, health, admin, is_leader)),
                Box::pin(super::attempt(&target, &access, &former)),
            );
            while result.is_none() {
                tokio::select! {
                    biased;
                    request = &mut serve, if removed.is_none() => removed = Some(request),
                    ended = &mut attempt => result = Some(ended),
                    never = answer(&own, None, &this) => match never {},
                    never = answer(&copy, None, &other) => match never {},
                }
            }
            (removed, result.unwrap())
        };
        let delete = |id: u64| Some(format!("DELETE /v1/members/{id} HTTP/1.1"));

        let (removed, _) = attempt(None, "unreachable", &here, true).await;
        assert_eq!(removed, delete(3));
        let (removed, _) = attempt(Some(("g", 2)), "ok", &here, true).await;
        assert_eq!(removed, None, "member 2 is alive");
        let (removed, _) = attempt(Some(("g", 3)), "lost data", &elsewhere, true).await;
        assert_eq!(removed, delete(3), "the directory shows who it was");

        let (removed, result) = attempt(None, "unreachable", &elsewhere, true).await;
        assert!(matches!((removed, result), (None, Ok(Attempt::No(LeaveError::NotProven { id: 3, .. })))));
        for health in ["ok", "lagging", "disk full", "unknown"] {
            let (removed, result) = attempt(None, health, &here, true).await;
            assert!(matches!((removed, result), (None, Ok(Attempt::No(LeaveError::Alive { id: 3, .. })))), "{health}");
        }
        let (removed, result) = attempt(None, "unreachable", &here, false).await;
        assert!(matches!((removed, result), (None, Ok(Attempt::Later(_)))), "a follower does not know who is alive");
        let (removed, result) = attempt(Some(("h", 3)), "unreachable", &here, true).await;
        assert!(matches!((removed, result), (None, Err(LeaveError::OtherGroup { .. }))));
    }
}
