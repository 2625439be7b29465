//! Takes views of all tenants at one instant.
//!
//! After it has taken all views, this member asks each leader for its latest revision. If none has changed, all groups had
//! these states at the moment between the two steps. A pause of the writes only makes that likely.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_keyspace::View;
use quorate_raft::{Capture, ChangeError, GroupId};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use super::remote::{APPLY_TIMEOUT, HeldState};
use super::source::{Label, Part, Source};
use crate::engine::keys_by_database;
use crate::executor::Executor;
use crate::process::ProcessCx;
use crate::tenants::{DEFAULT_TENANT, Tenant};

/// Maximum number of pauses for one backup.
const ATTEMPTS: u32 = 5;
/// Time between two of them.
const RETRY_PAUSE: Duration = Duration::from_millis(300);

/// The state of one tenant.
pub enum State {
    /// From this member's replica.
    Here(Capture),
    /// On the tenant's leader.
    Elsewhere(HeldState),
}

impl State {
    /// Its number of keys.
    pub fn keys(&self) -> u64 {
        match self {
            Self::Here(state) => keys_by_database(&*state.view).iter().sum(),
            Self::Elsewhere(held) => held.keys,
        }
    }

    fn revision(&self) -> u64 {
        match self {
            Self::Here(state) => state.view.revision(),
            Self::Elsewhere(held) => held.revision,
        }
    }
}

/// The states of all tenants at one instant.
pub struct Cut {
    /// That of `default`.
    pub main: Capture,
    /// Those of the others.
    pub tenants: Vec<(Tenant, State)>,
}

impl Cut {
    /// Returns `None` if the cluster has only the tenant `default`.
    ///
    /// # Errors
    /// If a tenant has no leader, or this member lags in it.
    pub async fn take(process: &ProcessCx) -> Result<Option<Self>, ChangeError> {
        let Some(main) = process.router().map(|router| router.main()) else { return Ok(None) };
        let mut attempts = 0;
        while !main.group().catalog().records.is_empty() {
            let indexes = main.group().pause_all_writes().await;
            let taken = Self::attempt(process, main, &indexes).await;
            main.group().resume_all_writes().await;
            attempts += 1;
            match taken {
                Ok(cut) => return Ok(Some(cut)),
                Err(why) if attempts == ATTEMPTS => {
                    return Err(ChangeError::Refused(format!("cannot read all tenants at one instant: {why}")));
                }
                Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
            }
        }
        Ok(None)
    }

    async fn attempt(
        process: &ProcessCx,
        main: &Arc<Executor>,
        indexes: &BTreeMap<GroupId, u64>,
    ) -> Result<Self, String> {
        let index = |name: &str, executor: &Executor| {
            indexes.get(&executor.group().id()).copied().ok_or_else(|| format!("the leader of {name} did not respond"))
        };
        let capture = async |name: &str, executor: &Executor| {
            let state = executor.group().capture(Some(index(name, executor)?), APPLY_TIMEOUT).await;
            state.map_err(|error| format!("{name}: {error}"))
        };
        let state_of = async |name: &str, executor: &Arc<Executor>| {
            if !executor.engine().is_fed() {
                return capture(name, executor).await.map(State::Here);
            }
            let held = HeldState::take(executor.clone(), index(name, executor)?, process.env.random()).await;
            held.map(State::Elsewhere).ok_or_else(|| format!("the leader of {name} did not respond"))
        };
        let first = capture(DEFAULT_TENANT, main).await?;
        let mut listed = Vec::new();
        for (id, tenant) in
            Tenant::all(&main.group().catalog()).into_iter().filter(|(_, one)| one.restoring_on.is_none())
        {
            let executor = process.tenants.open.get(&tenant.name).and_then(|open| Some(open.router()?.main().clone()));
            let is_usable =
                |executor: &Arc<Executor>| executor.group().id() == id && executor.engine().known(View::is_created);
            let executor =
                executor.filter(is_usable).ok_or_else(|| format!("this member has not loaded {}", tenant.name))?;
            listed.push((tenant, executor));
        }
        let captures =
            join_all(listed.iter().map(|(tenant, executor)| state_of(&tenant.name, executor)).collect::<Vec<_>>());
        let captures: Vec<State> = captures.await.into_iter().collect::<Result<_, _>>()?;

        let confirm = async |name: &str, executor: &Executor, revision: u64| {
            #[cfg(madsim)]
            if mutants::on(Mutant::BackupTrustsPause) {
                return Ok(());
            }
            match executor.latest_revision().await {
                Ok(latest) if latest == revision => Ok(()),
                Ok(_) => Err(format!("{name} has changed meanwhile")),
                Err(error) => Err(format!("{name}: {error}")),
            }
        };
        let others = listed
            .iter()
            .zip(&captures)
            .map(|((tenant, executor), state)| confirm(&tenant.name, executor, state.revision()));
        let confirmed =
            join_all(others.chain([confirm(DEFAULT_TENANT, main, first.view.revision())]).collect::<Vec<_>>()).await;
        confirmed.into_iter().collect::<Result<(), _>>()?;
        Ok(Self { main: first, tenants: listed.into_iter().map(|(tenant, _)| tenant).zip(captures).collect() })
    }

    /// The backup of these states.
    pub fn into_source(self, group_uuid: [u8; 16], member: u64, taken_ms: u64) -> Source {
        let label = Label { group_uuid, member, taken_ms };
        let part = |state| match state {
            State::Here(state) => Part::Here(Box::new(Source::labelled(label, state))),
            State::Elsewhere(held) => Part::Elsewhere(held.puller, label),
        };
        let others = self.tenants.into_iter().map(|(tenant, state)| (tenant, part(state))).collect();
        Source::labelled(label, self.main).followed_by(others)
    }
}
