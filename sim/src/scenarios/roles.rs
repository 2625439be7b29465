//! Read replicas, and changes of the number of copies.

use std::time::Duration;

use quorate_keyspace::LEVEL;
use quorate_raft::ReplicaRole;

use super::placement::no_client_got_an_error;
use super::script::{NOTES, ScenarioResult, Stage, expect};
use super::upgrades::restart_with;
use crate::faults::operator::with_replicas;
use crate::plan::Replicas;
use crate::record::history::Outcome;
use crate::world::admin;
use crate::world::machine::ADMIN_PORT;

async fn set_replicas(s: &Stage, copies: usize, read_replicas: usize) -> ScenarioResult {
    let request = with_replicas(Replicas { copies, read_replicas });
    s.note(format!("change to {copies} copies and {read_replicas} read replicas"));
    admin::ask_extended(&s.machine(1)?.address(ADMIN_PORT), &request, Duration::from_secs(5)).await.map(drop)
}

/// The machines whose replicas of the tenant should have this role, the leader first.
fn machines_in(s: &Stage, role: ReplicaRole) -> Vec<usize> {
    let mut machines = s.run.machines();
    machines.retain(|one| one.tenant_group().is_some_and(|group| group.role_of(group.member_id()) == Some(role)));
    machines.sort_by_key(|one| !one.leads_slot(0));
    machines.iter().map(|one| one.number).collect()
}

/// The leader and both read replicas are three of five replicas, and no majority. Two voters are one.
pub async fn read_replicas_count_towards_no_majority(s: Stage) -> ScenarioResult {
    set_replicas(&s, 3, 2).await?;
    s.until("both read replicas are placed", || machines_in(&s, ReplicaRole::ReadReplica).len() == 2).await?;
    s.wait(3000).await;
    let read_replicas = machines_in(&s, ReplicaRole::ReadReplica);
    let voters = machines_in(&s, ReplicaRole::Voter);
    let mut notes = vec![s.client(voters[0]).write(NOTES).await?];
    s.client(read_replicas[0]).must_find(NOTES, &notes).await?;

    s.cut(&voters[1..], &[voters[0], read_replicas[0], read_replicas[1]])?;
    let (_, outcome) = s.client(voters[0]).try_write(NOTES).await;
    expect(!matches!(outcome, Outcome::Done(_)), "one voter and two read replicas have acknowledged a write")?;

    notes.push(s.client(voters[1]).write(NOTES).await?);
    s.mend()?;
    s.client(read_replicas[1]).must_find(NOTES, &notes).await
}

/// With 4 and 5 copies on five machines, one of them exchanges its witness and its copy.
pub async fn roles_change_and_no_client_notices(s: Stage) -> ScenarioResult {
    for (copies, read_replicas) in [(2, 2), (3, 2), (4, 0), (5, 0), (4, 0), (2, 1), (5, 0), (3, 1)] {
        set_replicas(&s, copies, read_replicas).await?;
        s.run.until_placed().await?;
    }
    no_client_got_an_error(&s)
}

/// A member of 0.6.0 would give a read replica a vote, and a witness the data.
pub async fn replicas_get_roles_only_after_the_last_upgrade(s: Stage) -> ScenarioResult {
    for number in s.numbers() {
        let answer = set_replicas(&s, 2, 0).await;
        expect(answer.as_ref().is_err_and(|why| why.starts_with("too_old")), format!("two copies: {answer:?}"))?;
        let answer = set_replicas(&s, 3, 1).await;
        expect(answer.as_ref().is_err_and(|why| why.starts_with("too_old")), format!("a read replica: {answer:?}"))?;

        restart_with(&s, number, LEVEL).await?;
        s.serves(number).await?;
    }

    let deadline = s.deadline();
    while let Err(why) = set_replicas(&s, 2, 1).await {
        expect(s.run.trace.now() < deadline, why)?;
        s.wait(100).await;
    }
    s.run.until_placed().await
}
