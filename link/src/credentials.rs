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

/// How long another member may take to return its credentials.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Credentials, and the id under which the replicated state refers to them. Another link or site cannot use them,
/// because it may name other hosts.
#[derive(Clone)]
pub(crate) struct StoredCredentials {
    pub(crate) id: u64,
    pub(crate) credentials: Credentials,
}

impl StoredCredentials {
    /// Encodes the contents of the file: a JSON array of the id and the credentials.
    fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(&(self.id, &self.credentials)).unwrap_or_default()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (id, credentials) = serde_json::from_slice(bytes).ok()?;
        Some(Self { id, credentials })
    }
}

/// This member's copy of a tenant's credentials. A tenant has one set at most.
pub(crate) struct CredentialStore {
    path: PathBuf,
    stored: Mutex<Option<StoredCredentials>>,
}

impl CredentialStore {
    /// Reads the file. A missing or damaged file counts as empty, because other members have copies.
    pub(crate) fn open(path: PathBuf) -> Arc<Self> {
        let bytes = if cfg!(madsim) { None } else { std::fs::read(&path).ok() };
        let stored = bytes.and_then(|bytes| StoredCredentials::decode(&bytes));
        Arc::new(Self { path, stored: Mutex::new(stored) })
    }

    /// Returns the credentials with this id, if this member has them.
    pub(crate) fn get(&self, id: u64) -> Option<Credentials> {
        self.stored().filter(|stored| stored.id == id).map(|stored| stored.credentials)
    }

    pub(crate) fn stored(&self) -> Option<StoredCredentials> {
        self.stored.lock().clone()
    }

    pub(crate) fn stored_id(&self) -> Option<u64> {
        self.stored.lock().as_ref().map(|stored| stored.id)
    }

    /// Replaces the credentials, in memory and in the file. `None` removes the file.
    pub(crate) async fn set(&self, stored: Option<StoredCredentials>) -> Result<()> {
        let json = stored.as_ref().map(StoredCredentials::encode);
        *self.stored.lock() = stored;

        let path = self.path.clone();
        let write = move || match json {
            Some(json) => write_whole(&path, &json),
            None => std::fs::remove_file(&path),
        };
        let written = blocking(write).await.flatten();
        written.map_err(|error| Error::Temporary(format!("cannot write {}: {error}", self.path.display())))
    }

    /// Returns the credentials with this id, if necessary from another member of the primary group. Fails with the text
    /// `if_lost` if no member has them.
    pub(crate) async fn fetch(&self, id: u64, primary: &Executor, if_lost: &str) -> Result<Credentials> {
        if let Some(credentials) = self.get(id) {
            return Ok(credentials);
        }

        let group = primary.group();
        let members = group.members();
        let others = members.iter().map(|(member, ..)| *member).filter(|member| *member != group.member_id());
        let request = Bytes::copy_from_slice(&id.to_be_bytes());
        let ask = |member| primary.node().call(member, group.service(CREDENTIALS), request.clone(), FETCH_TIMEOUT);
        let answers = join_all(others.map(ask)).await;

        let found =
            answers.into_iter().flatten().find_map(|answer| serde_json::from_slice::<Credentials>(&answer).ok());
        let credentials = found.ok_or_else(|| Error::Temporary(if_lost.into()))?;
        self.set(Some(StoredCredentials { id, credentials: credentials.clone() })).await?;
        Ok(credentials)
    }
}

/// A request is an id. The response is its credentials in JSON, or empty.
impl Service for CredentialStore {
    fn call(&self, _from: MemberId, body: Bytes) -> BoxFuture<Pieces> {
        let credentials = body.first_chunk().and_then(|id| self.get(u64::from_be_bytes(*id)));
        let json = credentials.and_then(|credentials| serde_json::to_vec(&credentials).ok());
        Box::pin(std::future::ready(vec![json.unwrap_or_default().into()]))
    }
}
