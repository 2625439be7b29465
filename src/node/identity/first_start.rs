//! Gives an identity to a process with an empty data directory. The process either creates a cluster, as its *founder*,
//! or asks a cluster to add it. [`forming`] decides which of several initial members is the founder.

use anyhow::{Context, bail};
use quorate_admin::AddedView;
use quorate_cluster::api::extension::NewMember;
use quorate_cluster::api::{AddMember, WantedRole};
use quorate_cluster::forming::{self, Formed};
use quorate_cluster::join;
use quorate_cluster::waiting::Waiting;
use quorate_common::config::Settings;
use quorate_common::env::Env;
use quorate_raft::Member;
use quorate_storage::disk::Disk;
use quorate_storage::identity::DataDir;
use uuid::Uuid;

use super::founding::{check_no_redis_data, is_called_by_members};
use super::{FOUNDING, MemberIdentity, log_owner, read_for_start};
use crate::node::Start;
use crate::node::environment::MemberEnvironment;

/// Returns the member of this directory. If there is none, creates one with these `addresses`, as `start` says.
pub(in crate::node) async fn find_or_create(
    dir: &DataDir,
    settings: &Settings,
    start: &Start,
    addresses: &Member,
    environment: &dyn MemberEnvironment,
    waiting: &Waiting,
) -> anyhow::Result<MemberIdentity> {
    if let Some(identity) = read_for_start(&**dir.disk(), settings)? {
        log_owner::check(dir, &identity)?;
        if *start != Start::Resume {
            tracing::info!(
                member = identity.member,
                group = %identity.cluster,
                "the data directory already belongs to a member: continuing as this member"
            );
        }
        return Ok(identity);
    }

    log_owner::check_has_no_log(dir)?;
    check(&**dir.disk(), settings, start)?;

    let access = join::Access::new(settings, environment.tls());
    let request = request_to_join(settings, addresses, environment);
    let identity = match start {
        // `check` has rejected `Resume`.
        Start::Bootstrap | Start::Resume => become_founder(settings, environment, waiting).await?,
        Start::Join(urls) | Start::Rebuild(urls) => {
            waiting.set_joining(true);
            of_added_member(&join::join_as(urls, &access, &request, None).await?, &request)?
        }
        Start::Form { .. } => match forming::form(waiting, &access, &request.base).await? {
            Formed::Founder => become_founder(settings, environment, waiting).await?,
            Formed::Member(added) => of_added_member(&added, &request)?,
        },
    };

    dir.save(&identity.to_stored())?;
    Ok(identity)
}

/// Returns the identity of a new cluster's first member.
///
/// Never returns if a cluster takes this process for one of its members, which has then lost its disk. The calls may
/// end while that cluster lives on, for example because the operator has removed the member.
async fn become_founder(
    settings: &Settings,
    environment: &dyn MemberEnvironment,
    waiting: &Waiting,
) -> anyhow::Result<MemberIdentity> {
    if is_called_by_members(settings, environment.quiet_before_founding()).await? {
        waiting.explain(
            "members of a running cluster call its peer port, so it creates no second cluster. To return to that one, \
             remove the former member with 'quorate member remove', and start with --join http://HOST:ADMIN-PORT of \
             a running member. To create a new cluster, stop those members, and start this one again",
        );
        return std::future::pending().await;
    }
    Ok(of_founder(&*environment.env()))
}

/// Checks that a process with an empty directory can become a member.
pub(in crate::node) fn check(disk: &dyn Disk, settings: &Settings, start: &Start) -> anyhow::Result<()> {
    check_no_redis_data(disk, settings, start)?;

    let dir = settings.dir();
    match (start, settings.expected_group()) {
        (Start::Form { members: urls, .. } | Start::Join(urls) | Start::Rebuild(urls), _) => {
            Ok(join::check_urls(urls)?)
        }
        _ if settings.joins_as_witness() => bail!(
            "{} belongs to no member, and a witness creates no cluster, because it has no data: use --join \
             http://HOST:ADMIN-PORT or --initial-members",
            dir.display()
        ),
        (_, Some(expected)) => bail!(
            "{} belongs to no member, and with 'expected-group' this process creates no cluster: join cluster \
             {expected} with --join http://HOST:ADMIN-PORT or --initial-members",
            dir.display()
        ),
        (Start::Bootstrap, None) => Ok(()),
        (Start::Resume, None) => bail!(
            "{} belongs to no member yet: create a new cluster with --initial-members or --bootstrap, or join an \
             existing cluster with --join http://HOST:ADMIN-PORT",
            dir.display()
        ),
    }
}

fn request_to_join(settings: &Settings, addresses: &Member, environment: &dyn MemberEnvironment) -> NewMember {
    let request = AddMember {
        peer: addresses.peer.clone(),
        client: addresses.client.clone(),
        admin: addresses.admin.clone(),
        role: if settings.joins_as_learner() { WantedRole::Learner } else { WantedRole::Voter },
        level: environment.known_level(),
        proof: None,
    };
    NewMember { base: request.prove(&settings.secret()), is_witness: settings.joins_as_witness() }
}

/// The identity of the first member of a new cluster.
fn of_founder(env: &dyn Env) -> MemberIdentity {
    let cluster = new_uuid(env);
    let incarnation = new_uuid(env);
    MemberIdentity { cluster, member: 1, incarnation, flags: FOUNDING, log_salt: None, is_witness: false }
}

/// The identity that a group has assigned.
fn of_added_member(view: &AddedView, request: &NewMember) -> anyhow::Result<MemberIdentity> {
    Ok(MemberIdentity {
        cluster: view.group.parse().context("the response contains an invalid cluster UUID")?,
        member: view.id,
        incarnation: view.incarnation.parse().context("the response contains an invalid incarnation")?,
        flags: 0,
        log_salt: None,
        is_witness: request.is_witness,
    })
}

/// Uses the environment's randomness, so that a simulation can be repeated.
fn new_uuid(env: &dyn Env) -> Uuid {
    let high = u128::from(env.random());
    let low = u128::from(env.random());
    uuid::Builder::from_random_bytes((high << 64 | low).to_be_bytes()).into_uuid()
}
