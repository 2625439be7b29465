//! Durability for each tenant: a cache with `appendfsync everysec` shares the log with a ledger with `always`.
//!
//! The oracles watch only `default`, so these scripts check the tenants themselves. Each write adds a key.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use quorate::admin::AdminService;
use quorate::cluster::api::extension::{ExtendedRequest, OptionsExtension};
use quorate::cluster::api::{Request, TenantOptions, TenantRequest};
use quorate::resp::Reply;
use quorate_keyspace::View;
use quorate_shard::catalog::{DEFAULT_TENANT, TenantFsync};
use tokio::task::JoinHandle;

use super::script::{ScenarioResult, Stage, expect, say};
use super::tenants::{ask, ask_until, create};

const CACHE: &str = "cache";
const LEDGER: &str = "ledger";
/// Minimum number of power failures in a script.
const POWER_FAILURES: u64 = 6;
/// A power failure may keep all unsynced writes, so a script goes on until one has not, at most this often.
const MOST_POWER_FAILURES: u64 = 40;

pub async fn a_ledger_beside_a_cache_survives_power_failures(s: Stage) -> ScenarioResult {
    cut_all_power_repeatedly(&s, "always").await
}

pub async fn a_ledger_on_lazy_members_survives_power_failures(s: Stage) -> ScenarioResult {
    cut_all_power_repeatedly(&s, "everysec").await
}

async fn cut_all_power_repeatedly(s: &Stage, of_members: &str) -> ScenarioResult {
    create_with(s, CACHE, TenantFsync::Everysec).await?;
    create_with(s, LEDGER, TenantFsync::Always).await?;
    let mut chance = s.caller().chance;
    let mut lost_by_cache = 0;

    for round in 0..MOST_POWER_FAILURES {
        if round >= POWER_FAILURES && lost_by_cache > 0 {
            break;
        }
        for number in s.numbers() {
            let set = say(&mut s.connection(number).await?, &["CONFIG", "SET", "appendfsync", of_members]).await?;
            expect(set.error().is_none(), format!("CONFIG SET replied {set:?}"))?;
        }
        let cache = Writer::start(s, CACHE, round);
        let ledger = Writer::start(s, LEDGER, round);
        tokio::time::sleep(chance.millis(500, 1500)).await;

        // The ledger's syncs also cover the cache, so that can lose much only while the ledger rests.
        if round % 2 == 0 {
            ledger.stop();
            s.wait(200).await;
        }
        s.numbers().into_iter().try_for_each(|number| s.cut_power(number))?;
        let of_cache = cache.finish().await?;
        let of_ledger = ledger.finish().await?;

        restart(s, &s.numbers()).await?;
        let lost = count_missing(s, LEDGER, &of_ledger).await?;
        expect(lost == 0, format!("the ledger has lost {lost} of {} acknowledged writes", of_ledger.len()))?;
        lost_by_cache += count_missing(s, CACHE, &of_cache).await?;
        until_replicas_agree(s, CACHE, round).await?;
        until_replicas_agree(s, LEDGER, round).await?;
    }
    expect(lost_by_cache > 0, "the cache has lost nothing, so its writes may have waited for syncs")
}

/// One machine keeps its power, and with it entries that it has applied. The others elect a leader without them.
pub async fn a_replica_gives_up_the_writes_that_the_majority_has_lost(s: Stage) -> ScenarioResult {
    create_with(&s, CACHE, TenantFsync::Everysec).await?;
    let mut forks = 0;

    for round in 0..MOST_POWER_FAILURES {
        if round >= POWER_FAILURES && forks > 0 {
            break;
        }
        let survivor = 1 + round as usize % s.numbers().len();
        let cache = Writer::start(&s, CACHE, round);
        s.wait(700).await;

        // In every other round, its process runs on.
        let is_restarted = round % 2 == 0;
        if is_restarted {
            s.kill(survivor)?;
        } else {
            s.pause(survivor)?;
        }
        s.others(survivor).into_iter().try_for_each(|number| s.cut_power(number))?;
        let written = cache.finish().await?;

        restart(&s, &s.others(survivor)).await?;
        forks += usize::from(count_missing(&s, CACHE, &written).await? > 1);
        if is_restarted {
            restart(&s, &[survivor]).await?;
        } else {
            s.resume(survivor)?;
        }
        until_replicas_agree(&s, CACHE, round).await?;
    }
    expect(forks > 0, "the majority has never lost a write")
}

/// Writes new keys to a tenant, and collects those that were acknowledged.
struct Writer {
    is_stopped: Arc<AtomicBool>,
    task: JoinHandle<Vec<String>>,
}

impl Writer {
    fn start(s: &Stage, tenant: &'static str, round: u64) -> Self {
        let is_stopped = Arc::new(AtomicBool::new(false));
        let stop = is_stopped.clone();
        let s = s.clone();

        let write = async move {
            let mut client = s.caller();
            let mut acknowledged = Vec::new();
            for key in (0..).map(|number| format!("{round}:{number}")).take_while(|_| !stop.load(Relaxed)) {
                if ask(&mut client, tenant, &format!("SET {key} v")).await.is_some() {
                    acknowledged.push(key);
                }
                s.wait(1).await;
            }
            acknowledged
        };
        Self { is_stopped, task: tokio::spawn(write) }
    }

    fn stop(&self) {
        self.is_stopped.store(true, Relaxed);
    }

    async fn finish(self) -> Result<Vec<String>, String> {
        self.stop();
        let acknowledged = self.task.await.map_err(|error| error.to_string())?;
        expect(!acknowledged.is_empty(), "a writer has written nothing")?;
        Ok(acknowledged)
    }
}

async fn create_with(s: &Stage, name: &str, appendfsync: TenantFsync) -> ScenarioResult {
    create(s, name).await?;

    let machine = s.machine(s.leader().await?)?;
    let default = machine.member().and_then(|member| member.tenants.get(DEFAULT_TENANT));
    let admin = default.and_then(|tenant| tenant.attachments.get::<AdminService>()).ok_or("it has no admin service")?;
    let node = machine.built().and_then(|id| madsim::runtime::Handle::current().get_node(id)).ok_or("it is off")?;
    let set = Request::Tenant(TenantRequest::Set { name: name.to_owned(), options: TenantOptions::default() });
    let request = ExtendedRequest {
        extension: OptionsExtension { appendfsync: Some(appendfsync), ..OptionsExtension::default() },
        ..set.into()
    };

    let answer = node.spawn(async move { admin.respond_extended(request).await }).await;
    answer.map_err(|error| error.to_string())?.map(drop).map_err(|error| error.message)
}

async fn restart(s: &Stage, numbers: &[usize]) -> ScenarioResult {
    numbers.iter().try_for_each(|number| s.start(*number))?;
    for number in numbers {
        s.serves(*number).await?;
    }
    Ok(())
}

async fn count_missing(s: &Stage, tenant: &str, keys: &[String]) -> Result<usize, String> {
    let present = ask_number(s, tenant, &format!("EXISTS {}", keys.join(" "))).await?;
    Ok(keys.len() - present as usize)
}

async fn ask_number(s: &Stage, tenant: &str, command: &str) -> Result<u64, String> {
    match ask_until(s, &mut s.caller(), tenant, command, s.deadline()).await? {
        Reply::Int(number) => Ok(number as u64),
        reply => Err(format!("{command:.40} replied {reply:?}")),
    }
}

/// Writes one more key, and waits until all replicas have the same number of keys. A write with an unknown outcome may
/// still add one.
async fn until_replicas_agree(s: &Stage, tenant: &str, round: u64) -> ScenarioResult {
    ask_until(s, &mut s.caller(), tenant, &format!("SET {round}:last v"), s.deadline()).await?;
    let seen = ask_number(s, tenant, "DBSIZE").await?;

    let keys_on = |number: usize| Some(s.machine(number).ok()?.tenant(tenant)?.engine().known(View::keys));
    let agree = || keys_on(1) >= Some(seen) && s.others(1).into_iter().all(|number| keys_on(number) == keys_on(1));
    s.until(&format!("all replicas of the {tenant} have the same number of keys, at least {seen}"), agree).await
}
