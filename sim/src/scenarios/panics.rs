//! Entries that make the program panic, and local failures, which must not count as such.

use std::sync::atomic::Ordering::Relaxed;

use quorate::resp::Reply;

use super::script::{NOTES, ScenarioResult, Stage, expect, say};

/// Every member panics in the middle of the same entry. All recover by themselves, without the effects of the failed
/// command. That includes members that were away, and those that replay the entry again.
pub async fn an_entry_that_panics_costs_nothing_but_itself(s: Stage) -> ScenarioResult {
    let leader = s.leader().await?;
    let mut kept = vec![s.client(leader).write(NOTES).await?];
    let away = s.others(leader)[0];
    s.kill(away)?;
    let mut connection = s.connection(leader).await?;
    // The member that received it dies before it can answer.
    let answer = say(&mut connection, &["DEBUG", "PANIC-APPLY", "half"]).await;
    expect(!matches!(answer, Ok(Reply::Simple(_))), format!("the panic was acknowledged: {answer:?}"))?;
    s.start(away)?;
    for number in s.numbers() {
        s.until("it starts anew", || s.count_events(number, "restarts itself after a panic") == 1).await?;
        s.serves(number).await?;
        kept.push(s.client(number).write(NOTES).await?);
    }
    for number in s.numbers() {
        s.kill(number)?;
        s.start(number)?;
        s.serves(number).await?;
        expect(s.count_events(number, "restarts itself after a panic") == 1, "an entry that was noted panicked again")?;
        let mut connection = s.connection(number).await?;
        let found = say(&mut connection, &["GET", "half"]).await?;
        expect(matches!(found, Reply::Null), format!("half an entry was kept: {found:?}"))?;
    }
    s.client(1).must_find(NOTES, &kept).await
}

/// Both followers cannot map memory for a script that the leader has acknowledged. They stop instead of skipping it.
pub async fn a_local_failure_of_a_majority_loses_no_write(s: Stage) -> ScenarioResult {
    let leader = s.leader().await?;
    let followers = s.others(leader);
    let mut connection = s.connection(leader).await?;
    say(&mut connection, &["SET", "k", "old"]).await?;
    for number in &followers {
        s.machine(*number)?.refuses_memory.store(true, Relaxed);
    }
    let answer = say(&mut connection, &["EVAL", "return redis.call('set', 'k', 'new')", "0"]).await?;
    expect(matches!(answer, Reply::Simple(_)), format!("the script has failed: {answer:?}"))?;
    for number in followers {
        s.until("it stops at each attempt", || s.count_events(number, "stops itself: no memory") >= 2).await?;
        s.machine(number)?.refuses_memory.store(false, Relaxed);
    }
    s.leader().await?;
    for number in s.numbers() {
        s.serves(number).await?;
        s.client(number).write(NOTES).await?;
        let found = say(&mut s.connection(number).await?, &["GET", "k"]).await?;
        expect(found.text() == Some(b"new"), format!("an acknowledged write was lost: {found:?}"))?;
    }
    Ok(())
}
