//! Leaders that die, get isolated, or return.

use std::time::Duration;

use quorate::cluster::api::{Request, TransferTo};
use quorate::resp::Reply;
use tokio::task::JoinHandle;

use crate::record::history::{Act, Outcome};
use crate::world::process;

use super::script::{NOTES, ScenarioResult, Stage, expect, say, text_of};

/// Followers must apply the entries that they store, or they would have nothing to serve after the leader's death.
pub async fn after_the_leaders_death_the_others_serve_everything(s: Stage) -> ScenarioResult {
    let leader = s.leader().await?;
    let mut writer = s.client(leader);
    let mut kept = Vec::new();
    for _ in 0..30 {
        kept.push(writer.write(NOTES).await?);
    }
    s.cut_power(leader)?;
    let next = s.leader_besides(leader).await?;
    s.client(next).must_find(NOTES, &kept).await?;
    kept.push(s.client(next).write(NOTES).await?);
    s.start(leader)?;
    s.leads_with(leader, &kept).await
}

/// After a restart of all members the group serves soon, and then there is no further election for five seconds.
pub async fn a_group_that_was_killed_comes_back_and_stays_calm(s: Stage) -> ScenarioResult {
    let kept = s.client(1).write(NOTES).await?;
    for round in 0..3 {
        s.wait(300).await;
        for machine in s.numbers() {
            if round == 1 { s.cut_power(machine)? } else { s.kill(machine)? }
        }
        s.wait(100).await;
        for machine in s.numbers() {
            s.start(machine)?;
        }
        for machine in s.numbers() {
            s.serves(machine).await?;
        }
        s.leader().await?;
        s.client(2).must_find(NOTES, std::slice::from_ref(&kept)).await?;
    }
    s.wait(1000).await;
    let before = s.run.oracles.main.elections.count();
    s.wait(5000).await;
    let after = s.run.oracles.main.elections.count();
    expect(before == after, format!("{} elections were won although nothing was broken", after - before))
}

/// For a moment no member knows a leader to which it could redirect them.
pub async fn a_transfer_costs_cluster_clients_no_error(s: Stage) -> ScenarioResult {
    let mut clients = Vec::<JoinHandle<ScenarioResult>>::new();
    for machine in s.numbers() {
        let mut client = s.connection(machine).await?;
        clients.push(tokio::spawn(async move {
            loop {
                let reply = say(&mut client, &["GET", "unused"]).await?;
                expect(
                    reply.error().is_none_or(|error| error.starts_with(b"MOVED ")),
                    format!("GET has returned {reply:?}"),
                )?;
            }
        }));
    }
    for to in s.numbers().into_iter().cycle().take(10) {
        s.hand_over(to).await?;
    }
    for client in clients {
        if client.is_finished() {
            return client.await.map_err(|error| error.to_string())?;
        }
        client.abort();
    }
    Ok(())
}

/// As in a quick rolling restart. Otherwise such a member takes no part in elections for a while.
pub async fn a_member_that_has_just_restarted_accepts_a_transfer(s: Stage) -> ScenarioResult {
    let leader = s.leader().await?;
    let next = s.others(leader)[0];
    s.kill(next)?;
    s.start(next)?;
    s.serves(next).await?;
    s.wait(200).await;
    s.admin(leader, Request::Transfer(TransferTo { to: Some(s.id(next)?) })).await?;
    expect(s.machine(next)?.leads(), "it does not lead")
}

/// An isolated leader keeps entries that no other member has. They must be replaced, on its disk too.
pub async fn a_leader_cut_off_and_killed_forks_no_history(s: Stage) -> ScenarioResult {
    let old = s.leader().await?;
    let mut kept = vec![s.client(old).write(NOTES).await?];
    s.cut(&[old], &s.others(old))?;
    let mut lonely = Vec::new();
    for _ in 0..3 {
        let mut caller = s.client(old).with_timeout(100);
        let (text, outcome) = caller.try_write(NOTES).await;
        expect(!matches!(outcome, Outcome::Done(_)), "a leader alone acknowledged a write")?;
        lonely.push(text);
    }
    s.kill(old)?;
    let next = s.leader_besides(old).await?;
    for _ in 0..5 {
        kept.push(s.client(next).write(NOTES).await?);
    }
    s.start(old)?;
    s.wait(300).await;
    s.mend()?;
    s.leads_with(old, &kept).await?;
    let found = s.client(old).read(NOTES).await?;
    expect(!lonely.iter().any(|text| found.contains(text.as_str())), format!("{lonely:?} came back: {found}"))
}

/// The leader hangs with its connections open. Clients of the others get their replies as soon as another member leads.
pub async fn a_leader_that_hangs_is_not_waited_for(s: Stage) -> ScenarioResult {
    for round in 0..6 {
        let leader = s.leader().await?;
        let kept = s.client(leader).write(NOTES).await?;
        for machine in s.others(leader) {
            s.client(machine).must_find(NOTES, std::slice::from_ref(&kept)).await?;
        }
        let mut tasks = Vec::new();
        s.pause(leader)?;
        let began = s.run.trace.now();
        for machine in s.others(leader) {
            let (stage, kept) = (s.clone(), kept.clone());
            tasks.push(tokio::spawn(async move {
                let mut caller = stage.client(machine);
                if round % 2 == 0 {
                    let found = caller.ask(NOTES, Act::Get).await;
                    let Outcome::Done(rets) = &found else { return Err(format!("the read answered {found}")) };
                    expect(text_of(rets).contains(&kept), format!("{kept} is not in {found}"))?;
                } else {
                    let (_, outcome) = caller.try_write(NOTES).await;
                    expect(matches!(outcome, Outcome::Done(_)), format!("the write answered {outcome}"))?;
                }
                Ok::<_, String>(stage.run.trace.now())
            }));
        }
        s.leader_besides(leader).await?;
        let led = s.run.trace.now();
        for task in tasks {
            let now = task.await.map_err(|error| error.to_string())??;
            let after = now.saturating_sub(led);
            let words = format!("{after:?} after another one led, {:?} after the old one hung", now - began);
            expect(after < Duration::from_millis(1500), format!("an answer came {words}"))?;
        }
        s.resume(leader)?;
        s.wait(600).await;
    }
    Ok(())
}

/// One client lists all keys in a pipeline, another one does so through the log, and each command takes longer than an
/// election timeout. Others keep writing, and the leader stays.
pub async fn slow_commands_unseat_no_leader(s: Stage) -> ScenarioResult {
    let leader = s.leader().await?;
    let before = s.run.oracles.main.elections.count();
    let (mut reader, mut writer) = (s.connection(leader).await?, s.connection(leader).await?);
    let keys = vec!["KEYS".to_owned(), "nomatch*".to_owned()];
    reader.send(&vec![keys.clone(); 64]).await?;
    let set = ["SET", "slow", "x"].map(str::to_owned).to_vec();
    let exec = |word: &str| vec![word.to_owned()];
    let transaction = [vec![exec("MULTI"), set], vec![keys; 16], vec![exec("EXEC")]].concat();
    writer.send(&transaction).await?;
    let mut kept = Vec::new();
    for _ in 0..30 {
        kept.push(s.client(leader).write(NOTES).await?);
        s.client(leader).must_find(NOTES, &kept).await?;
    }
    for _ in 0..64 {
        let found = reader.reply(Duration::from_secs(30)).await?;
        expect(found == Reply::Array(Vec::new()), format!("KEYS answered {found:?}"))?;
    }
    for _ in &transaction {
        let reply = writer.reply(Duration::from_secs(30)).await?;
        expect(reply.error().is_none(), format!("the transaction answered {reply:?}"))?;
    }
    let after = s.run.oracles.main.elections.count();
    expect(before == after, format!("{} elections were won because of slow commands", after - before))
}

/// Partitions, kills, pauses and a new member at the same time, five times over.
pub async fn all_kinds_of_faults_at_once_lose_nothing(s: Stage) -> ScenarioResult {
    let mut kept = Vec::new();
    for round in 0..5 {
        let leader = s.leader().await?;
        kept.push(s.client(leader).write(NOTES).await?);
        let others = s.others(leader);
        s.cut(&[leader, others[0]], &others[1..])?;
        if round % 2 == 0 {
            s.kill(others[1])?
        } else {
            s.cut_power(others[1])?
        }
        s.pause(others[2])?;
        if round == 1 {
            process::boot(&s.run.add_machine());
        }
        s.wait(250 + 200 * round).await;
        s.resume(others[2])?;
        s.mend()?;
        s.start(others[1])?;
        s.wait(200).await;
    }
    for machine in s.numbers() {
        s.serves(machine).await?;
        s.client(machine).must_find(NOTES, &kept).await?;
    }
    Ok(())
}
