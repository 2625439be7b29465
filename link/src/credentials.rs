//! Keeps the credentials of a link or a site outside the log: each member has them in a file, and gets them from
//! another member.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use quorate_common::config::write_whole;
use quorate_raft::services::CREDENTIALS;
use quorate_raft::{BoxFuture, MemberId, Pieces, Service, blocking};
use quorate_shard::shard::executor::Executor;

use crate::address::Credentials;
use crate::error::{Error, Result};

const TIMEOUT: Duration = Duration::from_secs(2);

/// The credentials of one link, with its id. They are useless to another link, which may name other hosts.
pub(crate) struct CredentialStore {
    path: PathBuf,
    held: Mutex<Option<(u64, Credentials)>>,
}

impl CredentialStore {
    pub(crate) fn open(path: PathBuf) -> Arc<Self> {
        let stored = if cfg!(madsim) { None } else { std::fs::read(&path).ok() };
        Arc::new(Self { held: Mutex::new(stored.and_then(|bytes| serde_json::from_slice(&bytes).ok())), path })
    }

    pub(crate) fn get(&self, link: u64) -> Option<Credentials> {
        self.held.lock().clone().filter(|(id, _)| *id == link).map(|(_, credentials)| credentials)
    }

    pub(crate) fn held(&self) -> Option<(u64, Credentials)> {
        self.held.lock().clone()
    }

    /// The link to which they belong.
    pub(crate) fn owner(&self) -> Option<u64> {
        self.held.lock().as_ref().map(|(id, _)| *id)
    }

    pub(crate) async fn set(&self, held: Option<(u64, Credentials)>) -> Result<()> {
        let (path, json) = (self.path.clone(), held.as_ref().map(|held| serde_json::to_vec(held).unwrap_or_default()));
        *self.held.lock() = held;
        let stored =
            blocking(move || json.map_or_else(|| std::fs::remove_file(&path), |json| write_whole(&path, &json))).await;
        stored.flatten().map_err(|error| Error::Temporary(format!("cannot write {}: {error}", self.path.display())))
    }

    /// The credentials of a link, if necessary from another member. `lost` is the error if none has them.
    pub(crate) async fn fetch(&self, link: u64, executor: &Executor, lost: &str) -> Result<Credentials> {
        if let Some(credentials) = self.get(link) {
            return Ok(credentials);
        }
        let (group, request) = (executor.group(), Bytes::copy_from_slice(&link.to_be_bytes()));
        let members = group.members();
        let others = members.iter().map(|(id, ..)| *id).filter(|id| *id != group.member_id());
        let answers =
            join_all(others.map(|id| executor.node().call(id, group.service(CREDENTIALS), request.clone(), TIMEOUT)))
                .await;
        let found =
            answers.into_iter().flatten().find_map(|answer| serde_json::from_slice::<Credentials>(&answer).ok());
        let credentials = found.ok_or_else(|| Error::Temporary(lost.into()))?;
        self.set(Some((link, credentials.clone()))).await.map(|()| credentials)
    }
}

/// A request is the id of a link; the response is its credentials, or empty.
impl Service for CredentialStore {
    fn call(&self, _from: MemberId, body: Bytes) -> BoxFuture<Pieces> {
        let credentials = body.first_chunk().and_then(|id| self.get(u64::from_be_bytes(*id)));
        let json = credentials.and_then(|credentials| serde_json::to_vec(&credentials).ok());
        Box::pin(std::future::ready(vec![json.unwrap_or_default().into()]))
    }
}
