//! Removes the member from the group that this process was before it lost its data.
//!
//! The group loses a replica if this removes another member. So the data directory has to show the former identity, or
//! the member has this process's address for peers and its admin address leads to this process. A copied address, or
//! that of a machine that is only switched off, does not. In any case the leader must not reach the member: if it
//! answers, this process is a second one under its name.

use std::time::Duration;

use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};

use crate::admin_client::{Access, AdminPort, RETRY_PAUSES, is_temporary};
use crate::api::{ApiError, MemberView, MembersView, NotJoined};
use crate::join::JoinError;

/// Timeout of the request with which this process tests whether an admin address leads to itself.
const SELF_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to retry a rejection. Another member may just be returning, and the others may still consider a stopped
/// member alive.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(30);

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

impl FormerSelf {
    /// The member's id, if the data directory shows it.
    fn id(&self) -> Option<u64> {
        self.identity.as_ref().map(|(_, id)| *id)
    }

    /// Returns whether a member has the former id, or the peer address of this process.
    fn matches(&self, member: &MemberView) -> bool {
        self.id() == Some(member.id) || member.peer == self.peer
    }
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
        "member {id} is running at {peer}, so this process cannot take its place; nothing was changed. If you have \
         copied its settings or its data, give this process its own 'advertise-peer' and an empty data directory"
    )]
    Alive {
        /// The old member.
        id: u64,
        /// Its address.
        peer: String,
    },
}

/// The result of one attempt to remove the former self.
enum Removal {
    /// The group has no member that matches this process.
    Complete,
    /// A matching member is gone now. Another one may remain: one can have the id, and another the address.
    CheckAgain,
    /// The removal is not allowed at present.
    Rejected(LeaveError),
    /// The group could not decide, for this reason.
    Unavailable(String),
}

impl Removal {
    /// Classifies the error of a request that concerns member `id`.
    fn of_error(port: &AdminPort, id: u64, error: ApiError) -> Self {
        if error.status == 404 {
            Self::CheckAgain
        } else if is_temporary(error.status, &error.code) {
            Self::Unavailable(error.message)
        } else {
            Self::Rejected(LeaveError::Refused { url: port.url.clone(), id, error })
        }
    }
}

/// Makes the group remove this process's former self. Returns once there is none. Waits as long as no member answers.
pub async fn remove_former_self(urls: &[String], access: &Access, former: &FormerSelf) -> Result<(), LeaveError> {
    let ports = AdminPort::parse_all(urls, access).map_err(JoinError::from)?;

    let begun = Instant::now();
    let mut pauses = RETRY_PAUSES;
    let mut last_problem = String::new();
    loop {
        for port in &ports {
            let problem = match attempt_removal(port, access, former).await? {
                Removal::Complete => return Ok(()),
                Removal::CheckAgain => continue,
                Removal::Rejected(error) if begun.elapsed() >= REJECTION_TIMEOUT => return Err(error),
                Removal::Rejected(error) => error.to_string(),
                Removal::Unavailable(problem) => problem,
            };

            if problem != last_problem {
                tracing::warn!(url = port.url, "cannot remove the old member yet, retrying: {problem}");
            }
            last_problem = problem;
        }
        sleep(pauses.next_pause()).await;
    }
}

/// Like [`remove_former_self`], with a single attempt. Returns the reason if the former self may still be there.
pub(crate) async fn try_to_remove(port: &AdminPort, access: &Access, former: &FormerSelf) -> Result<(), String> {
    match attempt_removal(port, access, former).await {
        Ok(Removal::Complete | Removal::CheckAgain) => Ok(()),
        Ok(Removal::Unavailable(problem)) => Err(problem),
        Ok(Removal::Rejected(error)) | Err(error) => Err(error.to_string()),
    }
}

/// Removes at most one member. Returns an error only if no retry can succeed.
async fn attempt_removal(port: &AdminPort, access: &Access, former: &FormerSelf) -> Result<Removal, LeaveError> {
    let view = match list_members(port, access).await {
        Ok(view) => view,
        Err(error) => return Ok(Removal::of_error(port, former.id().unwrap_or(0), error)),
    };

    // In another group, the same id is another member.
    if let Err(problem) = access.check_group(&view.group) {
        return Ok(Removal::Unavailable(problem));
    }
    if let Some((own, _)) = &former.identity
        && *own != view.group
    {
        return Err(LeaveError::OtherGroup { url: port.url.clone(), group: view.group, own: own.clone() });
    }

    // Only the leader's view shows which members are alive.
    if !is_from_leader(&view) {
        return Ok(removal_without_leader(port, &view.members, former));
    }
    let Some(old) = view.members.iter().find(|member| former.matches(member)) else { return Ok(Removal::Complete) };
    if let Err(error) = check_is_former_self(old, port, access, former).await {
        return Ok(Removal::Rejected(error));
    }

    let id = old.id;
    tracing::warn!(member = id, url = port.url, "removing the old member from the cluster");
    match request(port, "DELETE", &format!("/v1/members/{id}"), access).await {
        Ok(_) => Ok(Removal::CheckAgain),
        Err(error) => Ok(Removal::of_error(port, id, error)),
    }
}

/// Returns whether the leader has answered. No other member knows the leader's lag.
fn is_from_leader(view: &MembersView) -> bool {
    view.members.iter().any(|member| Some(member.id) == view.leader && member.lag.is_some())
}

/// Decides whether waiting for a leader can help. It cannot if an election needs the vote of the former self.
fn removal_without_leader(port: &AdminPort, members: &[MemberView], former: &FormerSelf) -> Removal {
    let voters = || members.iter().filter(|member| member.voter);
    let reached = voters().filter(|member| !former.matches(member) && member.health != "unreachable").count();
    let needed = voters().count() / 2 + 1;

    match voters().find(|member| former.matches(member)) {
        Some(old) if reached < needed => {
            let message = format!(
                "the cluster has no leader: without this member, {reached} voters are reachable, and a majority needs \
                 {needed}"
            );
            let error = ApiError::new(409, "no_quorum", message, "restart the other voters first");
            Removal::Rejected(LeaveError::Refused { url: port.url.clone(), id: old.id, error })
        }
        _ => Removal::Unavailable("no leader has answered".to_owned()),
    }
}

/// Checks that a matching member does not run, and that this process is its successor.
async fn check_is_former_self(
    old: &MemberView,
    port: &AdminPort,
    access: &Access,
    former: &FormerSelf,
) -> Result<(), LeaveError> {
    let may_be_running = !matches!(old.health.as_str(), "unreachable" | "lost data");
    if may_be_running {
        return Err(LeaveError::Alive { id: old.id, peer: old.peer.clone() });
    }

    // The peer address alone proves nothing, because it may have been copied.
    let has_former_id = former.id() == Some(old.id);
    if !has_former_id && !leads_to_run(&port.url_of_other(&old.admin), former.run, access).await {
        return Err(LeaveError::NotProven { id: old.id, peer: old.peer.clone(), admin: old.admin.clone() });
    }
    Ok(())
}

/// Returns whether the process with this [`run`](FormerSelf::run) answers at an admin address.
async fn leads_to_run(url: &str, run: u64, access: &Access) -> bool {
    let Ok(port) = AdminPort::parse(url, access) else { return false };

    // The address may be a stranger's, who must not learn the token.
    let access = Access { token: None, ..access.clone() };
    match timeout(SELF_CHECK_TIMEOUT, port.send("GET", "/v1/status", &access, b"")).await {
        Ok(Ok(response)) => response.json::<NotJoined>().is_ok_and(|answer| answer.candidate.run == run),
        _ => false,
    }
}

async fn list_members(port: &AdminPort, access: &Access) -> Result<MembersView, ApiError> {
    let answer = request(port, "GET", "/v1/members", access).await?;
    serde_json::from_value(answer).map_err(|error| unavailable(format!("unexpected response: {error}")))
}

/// Sends a request without a body. Unlike [`AdminPort::call`], it keeps the HTTP status in the error, because 404 shows
/// that a member is gone already.
async fn request(port: &AdminPort, method: &str, path: &str, access: &Access) -> Result<Value, ApiError> {
    let response = port.send_with_timeout(method, path, access, b"").await.map_err(unavailable)?;
    let status = response.status;
    if status == 200 {
        return response.json().map_err(unavailable);
    }

    Err(match response.json::<ApiError>() {
        Ok(error) => ApiError { status, ..error },
        Err(_) => ApiError::new(status, "unknown", format!("it answered with status {status}"), ""),
    })
}

fn unavailable(why: String) -> ApiError {
    ApiError::new(503, "unavailable", why, "")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::waiting::{Waiting, answer};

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
        let target = AdminPort::parse(&url, &Access::default()).unwrap();
        let [this, other] = [7, 8].map(|run| Arc::new(Waiting::new(run, Vec::new())));
        let attempt = async |identity: Option<(&str, u64)>, health: &str, admin: &str, is_leader: bool| {
            let identity = identity.map(|(group, id)| (group.to_owned(), id));
            let former = FormerSelf { identity, peer: "p3".to_owned(), run: 7 };
            let access = Access::default();
            let (mut removed, mut result) = (None, None);
            let (mut serve, mut attempt) = (
                Box::pin(removal(&group, health, admin, is_leader)),
                Box::pin(attempt_removal(&target, &access, &former)),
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
        assert!(matches!((removed, result), (None, Ok(Removal::Rejected(LeaveError::NotProven { id: 3, .. })))));
        for health in ["ok", "lagging", "disk full", "unknown"] {
            let (removed, result) = attempt(None, health, &here, true).await;
            assert!(
                matches!((removed, result), (None, Ok(Removal::Rejected(LeaveError::Alive { id: 3, .. })))),
                "{health}"
            );
        }
        let (removed, result) = attempt(None, "unreachable", &here, false).await;
        assert!(
            matches!((removed, result), (None, Ok(Removal::Unavailable(_)))),
            "a follower does not know who is alive"
        );
        let (removed, result) = attempt(Some(("h", 3)), "unreachable", &here, true).await;
        assert!(matches!((removed, result), (None, Err(LeaveError::OtherGroup { .. }))));
    }
}
