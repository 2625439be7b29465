//! Creates a tenant: checks the request, chooses the members for its primary group, and adds its record to the catalog.
//! The options that belong to the tenant's own log follow once that group has started.

use std::time::Duration;

use quorate_keyspace::level;
use quorate_raft::{Catalog, CatalogChange, ChangeError, GroupId, MemberId, ReplicaRole};
use quorate_shard::catalog::{DEFAULT_TENANT, RecordExtension, Sharding, TenantRecord, check_name};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::metadata::generate_password;
use super::options::{apply_extension, apply_options};
use super::records::{check_group_count, check_read_replicas, check_replicas, check_unique_port, find_created_tenant};
use crate::api::extension::OptionsExtension;
use crate::api::{ApiError, TenantOptions};
use crate::cluster::Cluster;
use crate::errors::rejected;
use crate::flash::check_enough_ram;
use crate::hosts::Hosts;
use crate::placer::{HostKind, Placer};
use crate::survey::Survey;

/// How long a creation waits for the vote of the tenant's witness, and how often it looks.
const WITNESS_TIMEOUT: Duration = Duration::from_secs(3);
const WITNESS_CHECK_EVERY: Duration = Duration::from_millis(20);

/// Where a new tenant gets its first state.
#[derive(Clone, Copy)]
pub(super) enum FirstState {
    /// Its members found an empty group.
    Empty,
    /// This member restores it from a backup, and the other replicas copy it from there.
    RestoredOn(MemberId),
}

impl Cluster {
    pub(super) async fn create_tenant(
        &self,
        name: &str,
        options: TenantOptions,
        extension: &OptionsExtension,
    ) -> Result<Value, ApiError> {
        self.add_tenant(name, &options, extension, FirstState::Empty).await?;

        let generated_password = options.password.is_none().then(|| generate_password(&self.member));
        let options = TenantOptions { password: options.password.or(generated_password.clone()), ..options };
        self.configure(name, &options).await?;

        // A tenant with rules begins with one shard, and gets the others after its rules.
        if let Some(rules) = options.colocate.clone() {
            let deferred = TenantOptions { colocate: Some(rules), shards: options.shards, ..TenantOptions::default() };
            let hint = format!("the tenant exists: run 'quorate tenant set {name}' with these options, or delete it");
            let outcome = self.set_tenant(name, &deferred, &OptionsExtension::default()).await;
            outcome.map_err(|error| ApiError { hint, ..error })?;
        }

        if let Some(ram) = options.ram {
            self.set_ram(name, ram).await?;
        }

        self.until_witness_votes(name).await;
        let response = self.describe_change(name).await?;
        Ok(json!(response.with_password(generated_password)))
    }

    /// A witness joins its group after the copies have founded it. Until it votes, the loss of a copy stops the tenant.
    /// A witness that is down does not fail the creation, so this gives up after a while.
    async fn until_witness_votes(&self, name: &str) {
        let Some((_, primary)) = self.member.tenants.shard(name) else { return };
        let group = primary.executor().group();
        let replicas = group.placement().replicas;
        let Some(witness) = replicas.keys().find(|id| group.role_of(**id) == Some(ReplicaRole::Witness)) else {
            return;
        };

        let deadline = Instant::now() + WITNESS_TIMEOUT;
        while !group.settled_voters().contains(witness) && Instant::now() < deadline {
            sleep(WITNESS_CHECK_EVERY).await;
        }
    }

    /// Adds a tenant to the catalog, and returns its primary group.
    pub(super) async fn add_tenant(
        &self,
        name: &str,
        options: &TenantOptions,
        extension: &OptionsExtension,
        first_state: FirstState,
    ) -> Result<GroupId, ApiError> {
        let meta = self.meta()?.group();
        check_name(name).map_err(|why| rejected(400, "bad_request", why))?;
        meta.read_index().await?;
        self.supports_tenants()?;

        // The checks that ask other members come last.
        let tenant = apply_options(self.record_without_options(name, first_state)?, options)?;
        let extended = apply_extension(RecordExtension::default(), extension)?;
        check_enough_ram(name, options.ram.unwrap_or(0), tenant.sharding.wanted, 0)?;
        self.check_against_catalog(&meta.catalog(), &tenant)?;
        self.check_port(&tenant, None).await?;

        let survey = self.survey().await?;
        let catalog_before = self
            .change_catalog(|catalog, voters| {
                self.check_against_catalog(catalog, &tenant)?;
                check_replicas(catalog, meta, options)?;
                check_read_replicas(catalog, meta, &tenant, extension)?;
                let members = choose_members(&tenant, &survey, catalog, &voters)?;
                let extended = extended.with_witness(members.witness);
                Ok(CatalogChange::Create(extended.encode_with(&first_record(tenant, members, options))))
            })
            .await?;

        let group = catalog_before.next_id();
        tracing::info!(tenant = name, group, "tenant created on request");
        Ok(group)
    }

    /// A record with the limits of a new tenant, as far as all members support them.
    pub fn new_tenant(&self) -> TenantRecord {
        let limits_change_log = self.meta().is_ok_and(|meta| meta.engine().level() >= level::RESOURCE_LIMITS);
        TenantRecord {
            enforced: self.can_enforce(),
            change_log_bytes: limits_change_log.then_some(0),
            ..TenantRecord::default()
        }
    }

    /// Returns the record that a new tenant has unless its options say otherwise.
    fn record_without_options(&self, name: &str, first_state: FirstState) -> Result<TenantRecord, ApiError> {
        let record = match first_state {
            FirstState::Empty => self.new_tenant(),
            // The member that has read the backup decides on the limits, and sends them as options.
            FirstState::RestoredOn(member) => TenantRecord { restoring_on: Some(member), ..TenantRecord::default() },
        };

        let rebalance = self.meta()?.engine().level() >= level::REBALANCING;

        // A witness member serves to survive the loss of either of two zones, which three copies would not.
        let meta = self.meta()?.group();
        let has_witness_member = Hosts::of(&meta.catalog(), meta, None).witnesses > 0;
        let replicas = if has_witness_member { 2 } else { record.replicas };
        Ok(TenantRecord { name: name.to_owned(), rebalance, replicas, ..record })
    }

    /// Checks that the name and the port of a new tenant are free, and that the catalog has room for its groups.
    fn check_against_catalog(&self, catalog: &Catalog, tenant: &TenantRecord) -> Result<(), ApiError> {
        let name = tenant.name.as_str();
        // Sentinel clients find `default` under `sentinel-master-name`, and other tenants under their own names.
        let is_reserved = name == DEFAULT_TENANT || *self.member.settings.sentinel_master_name() == *name;
        if is_reserved || find_created_tenant(catalog, name).is_ok() {
            return Err(rejected(409, "tenant_exists", format!("the name {name} is in use")));
        }

        check_group_count(catalog, tenant)?;
        check_unique_port(catalog, tenant)
    }
}

/// The members with the first replicas of a group.
struct FirstMembers {
    copies: Vec<MemberId>,
    witness: Option<MemberId>,
}

/// Chooses the members for a new tenant's primary group. `catalog` and `voters` are newer than the survey.
fn choose_members(
    tenant: &TenantRecord,
    survey: &Survey,
    catalog: &Catalog,
    voters: &[MemberId],
) -> Result<FirstMembers, ApiError> {
    let mut hosts = survey.hosts.clone();
    hosts.retain(|id, _| voters.contains(id) && !catalog.draining.contains(id));

    if let Some(restorer) = tenant.restoring_on
        && hosts.get(&restorer).is_none_or(|host| host.kind != HostKind::Voter)
    {
        let why = format!("member {restorer} is a learner or a witness, or is drained: send the backup to another one");
        return Err(rejected(409, "refused", why));
    }

    let placer = Placer::new(&hosts, &survey.shards);
    let copies = placer.place_new_shard(tenant.replicas, tenant.restoring_on);
    if copies.is_empty() {
        return Err(ChangeError::Busy.into());
    }

    // The witness gets its vote from a group that works, so it cannot help to begin one.
    if copies.len() == 2
        && let Some(down) = copies.iter().find(|id| survey.silent.contains(id))
    {
        let why = format!("a new tenant with two copies needs both of them, but member {down} is down");
        return Err(ApiError::new(409, "too_few_members", why, "nothing was changed: start that member, or add one"));
    }

    let witness = placer.witness_for_new_shard(tenant.replicas, &copies);
    Ok(FirstMembers { copies, witness })
}

/// Returns the record with which a tenant enters the catalog, placed on these members.
fn first_record(tenant: TenantRecord, members: FirstMembers, options: &TenantOptions) -> TenantRecord {
    let placement = members.copies.iter().chain(&members.witness).map(|id| (*id, 0)).collect();
    // A restored group begins with the backup, so no member may found an empty one.
    let founders = if tenant.restoring_on.is_some() { Vec::new() } else { members.copies };
    // Rules cannot change while buckets move, so the split follows them.
    let sharding = if options.colocate.is_some() { Sharding::default() } else { tenant.sharding };

    TenantRecord { placement, founders, sharding, ..tenant }
}
