//! Random sequences of commands on few keys, compared reply by reply on both servers.
//!
//! The calls come from the syntax in the command table, so a new command takes part without a change here. `rules`
//! holds what the syntax cannot say. A difference is shrunk to a short sequence that shows it.
//!
//! Each run takes other sequences. `QUORATE_TEST_COMMANDS` sets about how many commands to send, and
//! `QUORATE_TEST_REDIS_SERVER` another redis-server to compare with:
//!
//! ```sh
//! QUORATE_TEST_COMMANDS=1000000 cargo test --workspace --profile optimized --test peers random
//! ```
//!
//! Each sequence has its own seed, which the report of a difference names. `QUORATE_TEST_SEED` sets the first one, so
//! this repeats a single sequence:
//!
//! ```sh
//! QUORATE_TEST_COMMANDS=1 QUORATE_TEST_SEED=12345 cargo test --workspace --profile optimized --test peers random
//! ```

mod calls;
mod compare;
mod copies;
mod events;
mod links;
mod rules;
mod run;
mod scripts;
mod search;
mod sites;
mod users;

use crate::links::{follow, group, quorate, replicate};
use crate::pair::Pair;
use quorate_testkit::RedisServer;
use quorate_testkit::ports::PortBlock;
use run::{Plan, run};
use std::io::Write;

/// Settings that make small collections change their encoding, so that short sequences reach all encodings. As by
/// default, an intset may have more members than a listpack: otherwise the encoding of a result depends on its order.
const SMALL_ENCODINGS: [&str; 6] = [
    "hash-max-listpack-entries 4",
    "hll-sparse-max-bytes 100",
    "list-max-listpack-size 4",
    "set-max-intset-entries 6",
    "set-max-listpack-entries 4",
    "zset-max-listpack-entries 4",
];

fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

/// The first seed, and about how many commands to send.
fn extent() -> (u64, usize) {
    let seed = number("QUORATE_TEST_SEED").unwrap_or_else(|| u64::from(rand::random::<u32>()));
    // Not captured by the test harness.
    writeln!(std::io::stderr(), "first seed: {seed}").expect("standard error");
    (seed, number("QUORATE_TEST_COMMANDS").unwrap_or(15_000) as usize)
}

fn report(differences: &[String]) {
    assert!(differences.is_empty(), "{} commands differ\n\n{}", differences.len(), differences.join("\n\n"));
}

fn check(pair: &Pair) {
    check_sending(pair, false);
}

fn check_sending(pair: &Pair, is_one_by_one: bool) {
    let (seed, commands) = extent();
    // Commands across shards take several entries.
    let commands = if pair.is_sharded { commands / 3 } else { commands };
    // Redis ends blocking calls as often as this, in Hertz.
    let [mut redis, _] = pair.conns();
    redis.cmd("CONFIG SET hz 500").expect("a reply");
    let mut differences = Vec::new();
    for protocol in [2, 3] {
        let Pair { is_sharded, is_site, .. } = *pair;
        let plan =
            Plan { addrs: pair.addrs(), is_sharded, is_site, is_one_by_one, protocol, seed, commands: commands / 2 };
        differences.extend(run(&plan).expect("both servers answer"));
        // The second protocol meets the other encodings.
        for mut conn in pair.conns() {
            for setting in SMALL_ENCODINGS {
                // Redis 7.0 lacks one of them.
                conn.cmd(&format!("CONFIG SET {setting}")).expect("a reply");
            }
        }
    }
    report(&differences);
}

#[test]
fn random_commands_reply_as_redis_does() {
    check(&Pair::with_ours());
}

#[test]
fn random_commands_reply_as_redis_does_in_a_pool() {
    let pair = Pair::with_ours();
    check_sending(&pair, true);
    let [_, mut ours] = pair.conns();
    assert_ne!(ours.info("stats", "pooled_commands"), "0");
}

#[test]
fn random_commands_reply_as_redis_does_on_four_shards() {
    check(&Pair::with_shards());
}

#[test]
fn random_commands_reply_as_redis_does_on_a_site() {
    check(&Pair::with_site());
}

#[test]
fn random_commands_reply_as_redis_does_with_every_key_on_flash() {
    let pair = Pair::with_args("--flash-test-budget 0");
    check(&pair);
    let [_, mut ours] = pair.conns();
    assert_ne!(ours.info("flash", "flash_loads"), "0");
}

#[test]
fn random_commands_cause_the_events_of_redis() {
    let (seed, commands) = extent();
    let redis = RedisServer::start(&mut PortBlock::take(), &[]);
    report(&events::run(redis.addr, seed, commands).expect("Redis answers"));
}

#[test]
fn random_users_have_the_permissions_of_redis() {
    let (seed, commands) = extent();
    report(&users::run(&Pair::with_ours(), seed, commands / 2).expect("both servers answer"));
}

/// Two real servers never differ: the compared replies depend neither on randomness nor on time.
#[test]
fn two_real_servers_agree_on_random_commands() {
    check(&Pair::both_genuine());
}

#[test]
fn redis_follows_four_shards_under_random_commands() {
    let ((seed, commands), source, mut ports) = (extent(), group(1, "--change-log yes"), PortBlock::take());
    quorate(&source, "tenant set default --shards 4").expect("success");
    let redis = RedisServer::start(&mut ports, &[]);
    let version = calls::version(&redis.conn().info("server", "redis_version"));
    replicate(&redis, source.members[0].client);
    report(&copies::run([source.members[0].client, redis.addr], version, seed, commands / 4));
    assert_eq!(source.members[0].output().matches("sending all data").count(), 1);
}

/// Group, Redis, group: each follows the one before.
#[test]
fn replicas_and_links_stay_equal_under_random_commands() {
    let ((seed, commands), [first, last]) = (extent(), [group(1, "--change-log yes"), group(1, "")]);
    let mut ports = PortBlock::take();
    let redis = RedisServer::start(&mut ports, &[("repl-diskless-sync-delay", "0"), ("hz", "500")]);
    let version = calls::version(&redis.conn().info("server", "redis_version"));
    replicate(&redis, first.members[0].client);
    report(&copies::run([first.members[0].client, redis.addr], version, seed, commands / 2));

    redis.conn().cmd("REPLICAOF NO ONE").expect("a reply");
    follow(&last, &format!("redis://{}", redis.addr));
    report(&copies::run([redis.addr, last.members[0].client], version, seed, commands / 2));

    // All commands, also those that this Redis lacks.
    quorate(&last, "follow cancel").expect("success");
    follow(&last, &format!("redis://{} --replace", first.members[0].client));
    report(&copies::run([&first, &last].map(|group| group.members[0].client), [u32::MAX, 0], seed, commands / 2));
}
