//! Search indexes follow their replicas. In most of these scenarios, the clients of `workloads/search` check their own
//! replies.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate::resp::Reply;

use super::script::{ScenarioResult, Stage, expect, say};
use super::shards::reshard;
use crate::plan::TENANT;
use crate::record::coverage;
use crate::workloads::caller::{Command, command};
use crate::workloads::client::Connection;

/// Waits until the clients have checked this many further queries.
async fn await_queries(s: &Stage, queries: usize) -> ScenarioResult {
    let count = || s.run.seen.lock().counts().get(coverage::QUERIES).copied().unwrap_or(0);
    for _ in 0..queries {
        let before = count();
        s.until("a query has succeeded", || count() > before).await?;
    }
    Ok(())
}

/// Whether this is an error, or an array with one, such as the reply to `EXEC`.
fn has_error(reply: &Reply) -> bool {
    reply.error().is_some() || reply.elements().is_some_and(|elements| elements.iter().any(has_error))
}

/// Sends a pipeline that ends with a query without content. Returns the keys that it finds.
async fn find_keys(client: &mut Connection, commands: &[Command]) -> Result<Vec<String>, String> {
    client.send(commands).await?;
    let mut reply = Reply::Null;
    for words in commands {
        reply = client.reply(Duration::from_secs(6)).await?;
        expect(!has_error(&reply), format!("{words:?} has returned {reply:?}"))?;
    }

    let keys =
        reply.elements().ok_or_else(|| format!("a query has returned {reply:?}"))?.iter().filter_map(Reply::text);
    Ok(keys.map(|key| String::from_utf8_lossy(key).into_owned()).collect())
}

async fn create(client: &mut Connection, definition: &str) -> ScenarioResult {
    let reply = say(client, &Vec::from_iter(["FT.CREATE"].into_iter().chain(definition.split(' ')))).await?;
    expect(reply.error().is_none(), format!("FT.CREATE has returned {reply:?}"))
}

/// A reader watches one key of a transaction across shards, and queries as soon as that has changed. In some round, it
/// is a key of the shard that commits first. Slow disks keep the locks of the other shards for longer.
pub async fn queries_include_the_transactions_that_a_client_has_seen(s: Stage) -> ScenarioResult {
    reshard(&s, TENANT, 4).await?;
    s.run.until_placed().await?;
    let mut writer = s.connection(1).await?;
    let mut reader = s.connection(2).await?;
    create(&mut writer, "parts PREFIX 1 part: SCHEMA round NUMERIC").await?;
    s.run.machines().iter().for_each(|machine| machine.sync_us.store(30_000, Relaxed));

    let keys = Vec::from_iter((0..12).map(|number| format!("part:{number}")));
    for (round, watched) in keys.iter().cycle().take(3 * keys.len()).enumerate() {
        let mut transaction = vec![command("MULTI")];
        transaction.extend(keys.iter().map(|key| command(&format!("HSET {key} round {round}"))));
        transaction.push(command("EXEC"));
        writer.send(&transaction).await?;

        let deadline = s.deadline();
        while say(&mut reader, &["HGET", watched, "round"]).await?.text() != Some(round.to_string().as_bytes()) {
            expect(s.run.trace.now() < deadline, format!("{watched} does not change in round {round}"))?;
        }

        let mut query = command("FT.SEARCH parts NOCONTENT LIMIT 0 100");
        query.insert(2, format!("@round:[{round} {round}]"));
        let found = find_keys(&mut reader, &[query]).await?;
        expect(found.len() == keys.len(), format!("{watched} has changed, but a query finds only {found:?}"))?;

        for _ in &transaction {
            let reply = writer.reply(Duration::from_secs(6)).await?;
            expect(!has_error(&reply), format!("the transaction of round {round} has returned {reply:?}"))?;
        }
    }
    Ok(())
}

/// Shards that have an index release buckets, and adopt others.
pub async fn queries_find_the_documents_of_moved_buckets(s: Stage) -> ScenarioResult {
    for shards in [2, 4, 3, 1] {
        await_queries(&s, 60).await?;
        reshard(&s, TENANT, shards).await?;
    }
    await_queries(&s, 60).await
}

/// A follower's index misses many writes. The follower then installs a snapshot, with or without a restart, and leads.
pub async fn queries_find_the_documents_of_a_snapshot(s: Stage) -> ScenarioResult {
    for restarts in [false, true] {
        await_queries(&s, 60).await?;
        let behind = s.others(s.leader().await?)[0];
        let snapshots = || s.count_events(behind, "installed a snapshot");
        let before = snapshots();

        s.cut(&[behind], &s.others(behind))?;
        s.wait(4000).await;
        await_queries(&s, 20).await?;
        if restarts {
            s.kill(behind)?;
            s.start(behind)?;
        }
        s.mend()?;

        s.until("it installs a snapshot", || snapshots() > before).await?;
        s.hand_over(behind).await?;
    }
    await_queries(&s, 60).await
}

pub async fn queries_stay_linearizable_under_random_faults(s: Stage) -> ScenarioResult {
    await_queries(&s, 10).await?;
    s.random_faults().await;
    await_queries(&s, 10).await
}

/// The vectors are points on a line, and none is removed. Each then links to its two neighbours, so that even the graph
/// is exact.
pub async fn queries_find_vectors_that_the_graph_lacks(s: Stage) -> ScenarioResult {
    // The huge EF_CONSTRUCTION makes the indexer link only one vector in each slice of its work.
    const LINE: &str = "line SCHEMA point VECTOR HNSW 12 TYPE UINT8 DIM 1 DISTANCE_METRIC L2 M 2 EF_RUNTIME 1 \
        EF_CONSTRUCTION 1000000";
    let mut client = s.connection(s.leader().await?).await?;
    s.wait(1000).await;
    create(&mut client, LINE).await?;

    let points = Vec::from_iter('!'..='~');
    for batch in points.chunks(4) {
        let last = batch[batch.len() - 1];
        let mut commands = vec![command("MULTI")];
        commands.extend(batch.iter().map(|point| command(&format!("HSET at:{point} point {point}"))));
        commands.push(command("EXEC"));

        let mut query = command(&format!("FT.SEARCH line NOCONTENT PARAMS 2 point {last} DIALECT 2"));
        query.insert(2, "*=>[KNN 1 @point $point]".to_owned());
        commands.push(query);

        let found = find_keys(&mut client, &commands).await?;
        expect(found == [format!("at:{last}")], format!("{found:?} is nearest to the new point {last}"))?;
        s.wait(500).await;
    }
    Ok(())
}

/// No write follows the deadline, and active expiry has had no time.
pub async fn queries_omit_a_document_as_soon_as_it_expires(s: Stage) -> ScenarioResult {
    const TTL_MS: u64 = 1500;
    let mut client = s.connection(s.leader().await?).await?;
    s.wait(1000).await;
    create(&mut client, "brief PREFIX 1 brief: SCHEMA tag TAG").await?;

    let query = [command("FT.SEARCH brief @tag:{red} NOCONTENT")];
    let expiries = [format!("PEXPIRE brief:1 {TTL_MS}"), format!("HPEXPIRE brief:1 {TTL_MS} FIELDS 1 tag")];
    for machine in s.numbers() {
        let mut client = s.connection(machine).await?;
        for expiry in &expiries {
            let write = [command("HSET brief:1 tag red other x"), command(expiry)];
            let found = find_keys(&mut client, &[&write[..], &query].concat()).await?;
            expect(found == ["brief:1"], format!("machine {machine} finds {found:?} right after {expiry}"))?;

            // Group time lags by up to a latency.
            s.wait(TTL_MS + 5).await;
            let found = find_keys(&mut client, &query).await?;
            expect(found.is_empty(), format!("machine {machine} finds {found:?} after the deadline of {expiry}"))?;
        }
    }
    Ok(())
}

/// A leader whose clock is ahead omits an expired document, and dies before active expiry removes it. The document must
/// stay gone under a leader with a correct clock.
pub async fn a_document_that_queries_have_omitted_stays_gone(s: Stage) -> ScenarioResult {
    let leader = s.leader().await?;
    let mut client = s.connection(leader).await?;
    s.wait(1000).await;
    create(&mut client, "brief SCHEMA tag TAG").await?;
    s.machine(leader)?.skew_us.store(5_000_000, Relaxed);

    let query = [command("FT.SEARCH brief * NOCONTENT")];
    let write = [command("HSET brief:1 tag red"), command("PEXPIRE brief:1 1500")];
    let found = find_keys(&mut client, &[&write[..], &query].concat()).await?;
    expect(found == ["brief:1"], format!("a query finds {found:?} right after the write"))?;

    let deadline = s.deadline();
    while !find_keys(&mut client, &query).await?.is_empty() {
        expect(s.run.trace.now() < deadline, "the document does not expire")?;
    }
    s.kill(leader)?;

    let mut client = s.connection(s.leader_besides(leader).await?).await?;
    let found = find_keys(&mut client, &query).await?;
    s.machine(leader)?.skew_us.store(0, Relaxed);
    expect(found.is_empty(), "under another leader, the document is alive again")
}
