//! A cache on two shards keeps its index of JSON documents within `--index-memory`.
//!
//! The oracles watch only `default`, so this script checks its tenant itself.

use std::collections::BTreeSet;

use quorate::cluster::api::{Request, TenantOptions, TenantRequest};
use quorate::resp::Reply;

use super::script::{ScenarioResult, Stage, expect};
use super::shards::reshard;
use super::tenants::{ask_until, create};
use crate::workloads::caller::Caller;

const CACHE: &str = "a";
const INDEX_BYTES: u64 = 1 << 20;
/// An index of this size holds about `FITTING` documents with this many words.
const WORDS: usize = 200;
const FITTING: usize = 80;
const DOCUMENTS: usize = 3 * FITTING;

/// Each document comes with a plain key, which no eviction may take.
pub async fn a_full_index_evicts_only_its_documents_under_random_faults(s: Stage) -> ScenarioResult {
    create_cache(&s).await?;
    let writer = tokio::spawn(write_documents(s.clone()));
    s.random_faults().await;
    let written = writer.await.map_err(|error| error.to_string())??;

    let is_within_limit = |number: &usize| {
        let tenant = s.machine(*number).ok().and_then(|machine| machine.tenant(CACHE));
        tenant.is_none_or(|tenant| tenant.engine().memory().index_bytes() <= INDEX_BYTES)
    };
    s.until("eviction has caught up", || s.numbers().iter().all(is_within_limit)).await?;

    // A member that is still catching up may evict more. So the keys before and after the query bound its result.
    let mut client = s.caller();
    let before = strings_of(&s, &mut client, "KEYS doc:*").await?;
    let found = strings_of(&s, &mut client, "FT.SEARCH docs * NOCONTENT LIMIT 0 10000").await?;
    let after = strings_of(&s, &mut client, "KEYS doc:*").await?;
    let is_between = after.is_subset(&found) && found.is_subset(&before);
    expect(is_between, format!("the query finds {found:?} among {before:?}, of which {after:?} are left"))?;

    // The limit applies to each member, and with many machines, none needs to hold both shards.
    let is_just_enough = (FITTING / 2..=2 * FITTING + FITTING / 8).contains(&after.len());
    expect(is_just_enough, format!("{} of {written} documents are left", after.len()))?;
    let plain = strings_of(&s, &mut client, "KEYS plain:*").await?;
    expect(plain.len() == written, format!("{} of {written} plain keys are left", plain.len()))
}

async fn create_cache(s: &Stage) -> ScenarioResult {
    create(s, CACHE).await?;
    reshard(s, CACHE, 2).await?;

    let options = TenantOptions {
        maxmemory_policy: Some("allkeys-lru".to_owned()),
        index_memory: Some(INDEX_BYTES),
        ..TenantOptions::default()
    };
    s.admin(s.leader().await?, Request::Tenant(TenantRequest::Set { name: CACHE.to_owned(), options })).await?;

    let creation = "FT._CREATEIFNX docs ON JSON PREFIX 1 doc: SCHEMA $.words[*] AS words TAG";
    insist(s, &mut s.caller(), creation).await.map(drop)
}

/// Writes until the faults have ended and enough documents are written. Returns their number.
async fn write_documents(s: Stage) -> Result<usize, String> {
    let mut client = s.caller();
    let mut written = 0;
    while written < DOCUMENTS || !s.run.is_healed() {
        let words = Vec::from_iter((0..WORDS).map(|word| format!("\"{written}x{word}\"")));
        let document = format!("{{\"words\":[{}]}}", words.join(","));
        insist(&s, &mut client, &format!("SET plain:{written} value")).await?;
        insist(&s, &mut client, &format!("JSON.SET doc:{written} $ {document}")).await?;

        written += 1;
        s.wait(100).await;
    }
    Ok(written)
}

/// Repeats a command until it succeeds, which may be only after the faults.
async fn insist(s: &Stage, client: &mut Caller, command: &str) -> Result<Reply, String> {
    ask_until(s, client, CACHE, command, s.deadline() + 2 * s.run.plan.duration).await
}

/// The strings in the reply to a command.
async fn strings_of(s: &Stage, client: &mut Caller, command: &str) -> Result<BTreeSet<String>, String> {
    let reply = insist(s, client, command).await?;
    let elements = reply.elements().ok_or_else(|| format!("{command} has returned {reply:?}"))?;
    Ok(elements.iter().filter_map(Reply::text).map(|text| String::from_utf8_lossy(text).into_owned()).collect())
}
