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

use super::Source;
use crate::executor::Executor;
use crate::process::ProcessCx;
use crate::tenants::{DEFAULT_TENANT, Tenant};

/// Maximum number of pauses for one backup.
const ATTEMPTS: u32 = 5;
/// Time between two of them.
const RETRY_PAUSE: Duration = Duration::from_millis(300);
/// How long this member may take to apply what a leader has.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// The states of all tenants at one instant.
pub struct Cut {
    /// That of `default`.
    pub main: Capture,
    /// Those of the others.
    pub tenants: Vec<(Tenant, Capture)>,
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
        let capture = async |name: &str, executor: &Executor| {
            let group = executor.group();
            let index = indexes.get(&group.id()).ok_or_else(|| format!("the leader of {name} did not respond"))?;
            group.capture(Some(*index), APPLY_TIMEOUT).await.map_err(|error| format!("{name}: {error}"))
        };
        let first = capture(DEFAULT_TENANT, main).await?;
        let mut listed = Vec::new();
        for (id, tenant) in
            Tenant::all(&main.group().catalog()).into_iter().filter(|(_, one)| one.restoring_on.is_none())
        {
            let executor = process.tenants.open.get(&tenant.name).and_then(|open| Some(open.router()?.main().clone()));
            let is_usable =
                |executor: &Arc<Executor>| executor.group().id() == id && executor.engine().with(View::is_created);
            let executor =
                executor.filter(is_usable).ok_or_else(|| format!("this member has not loaded {}", tenant.name))?;
            listed.push((tenant, executor));
        }
        let captures =
            join_all(listed.iter().map(|(tenant, executor)| capture(&tenant.name, executor)).collect::<Vec<_>>());
        let captures: Vec<Capture> = captures.await.into_iter().collect::<Result<_, _>>()?;

        let confirm = async |name: &str, executor: &Executor, state: &Capture| {
            #[cfg(madsim)]
            if mutants::on(Mutant::BackupTrustsPause) {
                return Ok(());
            }
            match executor.latest_revision().await {
                Ok(latest) if latest == state.view.revision() => Ok(()),
                Ok(_) => Err(format!("{name} has changed meanwhile")),
                Err(error) => Err(format!("{name}: {error}")),
            }
        };
        let others =
            listed.iter().zip(&captures).map(|((tenant, executor), state)| confirm(&tenant.name, executor, state));
        let confirmed = join_all(others.chain([confirm(DEFAULT_TENANT, main, &first)]).collect::<Vec<_>>()).await;
        confirmed.into_iter().collect::<Result<(), _>>()?;
        Ok(Self { main: first, tenants: listed.into_iter().map(|(tenant, _)| tenant).zip(captures).collect() })
    }

    /// The backup of these states.
    pub fn into_source(self, group_uuid: [u8; 16], member: u64, taken_ms: u64) -> Source {
        let source = |state| Source::new(group_uuid, member, taken_ms, state);
        source(self.main).followed_by(self.tenants.into_iter().map(|(tenant, state)| (tenant, source(state))).collect())
    }
}
