//! Hundreds of clients send more at once than their member has free. Its machine kills it above its limit.

use quorate::resp::Reply;

use super::script::{ScenarioResult, Stage, expect, say};
use crate::workloads::client::Connection;

const CLIENTS: usize = 250;
const VALUE_BYTES: usize = 100_000;
/// The part of a value that arrives with the beginning of its request.
const FIRST_BYTES: usize = 1000;

/// Opens connections, each of which has sent the beginning of a large write.
async fn begin_writes(s: &Stage, machine: usize) -> Result<Vec<Connection>, String> {
    let beginning = format!("*3\r\n$3\r\nSET\r\n$5\r\ncrowd\r\n${VALUE_BYTES}\r\n{}", "x".repeat(FIRST_BYTES));

    let mut crowd = Vec::new();
    for _ in 0..CLIENTS {
        crowd.push(s.connection(machine).await?);
    }
    for connection in &mut crowd {
        connection.send_bytes(beginning.as_bytes()).await?;
    }
    s.wait(100).await;
    Ok(crowd)
}

async fn send_rest(connection: &mut Connection) -> ScenarioResult {
    connection.send_bytes(format!("{}\r\n", "x".repeat(VALUE_BYTES - FIRST_BYTES)).as_bytes()).await
}

async fn expect_ok(s: &Stage, connection: &mut Connection) -> ScenarioResult {
    let reply = connection.reply(s.deadline() - s.run.trace.now()).await?;
    expect(reply == Reply::Simple("OK".into()), format!("a write got {reply:?}"))
}

pub async fn large_requests_wait_their_turn_and_small_ones_pass(s: Stage) -> ScenarioResult {
    let leader = s.leader().await?;
    let mut bystander = s.connection(leader).await?;
    let mut crowd = begin_writes(&s, leader).await?;

    // The writes cannot be committed, so those that have the memory keep it.
    s.others(leader).into_iter().try_for_each(|follower| s.pause(follower))?;
    for connection in &mut crowd {
        send_rest(connection).await?;
    }

    let text = "x".repeat(2000);
    let echo = say(&mut bystander, &["ECHO", &text]).await?;
    expect(echo == Reply::Bulk(text.into()), "a small request has failed")?;

    s.others(leader).into_iter().try_for_each(|follower| s.resume(follower))?;
    for connection in &mut crowd {
        expect_ok(&s, connection).await?;
    }
    Ok(())
}

/// The reservations of the stalled clients are several times the free memory.
pub async fn clients_that_stall_within_a_request_stop_nobody(s: Stage) -> ScenarioResult {
    let leader = s.leader().await?;
    let mut bystander = s.connection(leader).await?;
    let mut stalled = begin_writes(&s, leader).await?;

    bystander.send(&[vec!["SET".to_owned(), "crowd".to_owned(), "y".repeat(VALUE_BYTES)]]).await?;
    expect_ok(&s, &mut bystander).await?;

    send_rest(&mut stalled[0]).await?;
    expect_ok(&s, &mut stalled[0]).await
}
