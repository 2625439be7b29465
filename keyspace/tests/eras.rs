//! A shard's time goes back only to a new era, and only once its expired keys are gone.

use bytes::{Bytes, BytesMut};
use quorate_keyspace::base::pause::{PauseChange, PauseKind, REQUEST};
use quorate_keyspace::sites::PAGE_BYTES;
use quorate_keyspace::steps::Step;
use quorate_keyspace::{
    Keyspace, LEVEL, Move, Parcel, ShardTime, Stamp, UnitKind, bucket_of, encode_entry_at, encode_expire_unit,
    encode_setting_unit, level, slot_of,
};

use crate::common::{Member, shown};
use crate::formats::golden;
use crate::moves::{adopt, release, shards};
use crate::sites::{send, sites};

const NOW_MS: u64 = 1_800_000_000_000;
const HOUR_MS: u64 = 3_600_000;

const RIGHT: ShardTime = ShardTime { era: 0, ms: NOW_MS };
const AHEAD: ShardTime = ShardTime { era: 0, ms: NOW_MS + 24 * HOUR_MS };
const CORRECTED: ShardTime = ShardTime { era: 1, ms: NOW_MS + 1000 };

fn apply_at(member: &mut Member, time: ShardTime, unit: Bytes) -> Bytes {
    let mut entry = BytesMut::new();
    encode_entry_at(LEVEL, Stamp { era: time.era, time_ms: time.ms, seed: 1 }, &[unit], &mut entry);
    member.keyspace.apply(&entry, true).unwrap().remove(0)
}

fn run_at(member: &mut Member, time: ShardTime, line: &str) -> String {
    let unit = member.unit(UnitKind::Batch, &[], &[line]);
    shown(&apply_at(member, time, unit))
}

/// Applies an expire unit that lists up to this many due keys.
fn expire_at(member: &mut Member, time: ShardTime, limit: usize) {
    let due = member.keyspace.due(time.ms, limit);
    apply_at(member, time, encode_expire_unit(due.iter().map(|(db, key)| (*db, &key[..]))));
}

/// A shard whose time is a day ahead, so that this many keys have expired.
fn shard_ahead(expired_keys: usize) -> Member {
    let mut member = Member::newest();
    for key in 0..expired_keys {
        run_at(&mut member, RIGHT, &format!("SET short:{key} v EX 60"));
    }
    run_at(&mut member, RIGHT, "HSET hash short v lasting v");
    run_at(&mut member, RIGHT, "HEXPIRE hash 60 FIELDS 1 short");
    run_at(&mut member, RIGHT, "SET week v EX 604800");
    run_at(&mut member, AHEAD, "EVAL \"return redis.call('TIME')\" 0");
    member
}

#[test]
fn time_goes_back_once_the_expired_keys_are_removed() {
    let mut member = shard_ahead(1500);
    let for_an_hour = format!("SET hour v PXAT {}", NOW_MS + HOUR_MS);
    assert_eq!(run_at(&mut member, CORRECTED, &for_an_hour), "-PAUSED");
    assert_eq!(member.keyspace.time(), AHEAD, "only an expire unit goes back");
    expire_at(&mut member, CORRECTED, 200);
    assert_eq!(member.keyspace.time(), AHEAD, "too many keys are left");
    expire_at(&mut member, CORRECTED, 500);
    assert_eq!(member.keyspace.time(), CORRECTED);

    assert_eq!(member.keyspace.keys(), 2);
    assert_eq!(run_at(&mut member, CORRECTED, "HLEN hash"), r":1\r\n");
    assert_eq!(run_at(&mut member, CORRECTED, "TTL week"), r":604799\r\n");
    assert!(run_at(&mut member, CORRECTED, "EVAL \"return redis.call('TIME')[1]\" 0").contains("1800000001"));
    run_at(&mut member, CORRECTED, &for_an_hour);
    assert_eq!(run_at(&mut member, CORRECTED, "TTL hour"), r":3599\r\n");
}

#[test]
fn a_time_of_an_earlier_era_changes_nothing() {
    let mut member = shard_ahead(0);
    expire_at(&mut member, CORRECTED, 0);
    let mut member = member.restored();
    assert_eq!(member.keyspace.time(), CORRECTED);

    run_at(&mut member, CORRECTED, "SET minute v EX 60");
    expire_at(&mut member, AHEAD, 100);
    assert_eq!(run_at(&mut member, AHEAD, "TTL minute"), r":60\r\n");
    assert_eq!(member.keyspace.time(), CORRECTED);
}

#[test]
fn a_restored_backup_brings_neither_a_later_time_nor_its_era() {
    let mut member = shard_ahead(0);
    run_at(&mut member, ShardTime { era: 7, ..AHEAD }, "SET other v");
    let restored = Keyspace::from_view(&member.keyspace.view().after_lost_history(NOW_MS));
    assert_eq!(restored.time(), RIGHT);
}

#[test]
fn a_pause_neither_keeps_the_time_ahead_nor_lasts_longer() {
    let mut member = shard_ahead(1500);
    let pause = PauseChange::Begin { kind: PauseKind::Write, duration_ms: 5000 };
    apply_at(&mut member, AHEAD, encode_setting_unit(REQUEST, pause.to_setting()));

    // The first unit only shows the leader that the time has to go back.
    for _ in 0..2 {
        expire_at(&mut member, CORRECTED, 1000);
    }
    assert_eq!(member.keyspace.time(), CORRECTED);
    assert_eq!(run_at(&mut member, ShardTime { ms: CORRECTED.ms + 5000, ..CORRECTED }, "SET k v"), "-PAUSED");
    assert_eq!(run_at(&mut member, ShardTime { ms: CORRECTED.ms + 5001, ..CORRECTED }, "SET k v"), "+OK\\r\\n");
}

#[test]
fn a_shard_without_buckets_takes_the_time_of_a_later_era_with_its_first_keys() {
    let (mut source, mut target) = shards();
    for shard in [&mut source, &mut target] {
        expire_at(shard, AHEAD, 0);
    }
    expire_at(&mut source, CORRECTED, 0);
    release(&mut source);
    adopt(&source, &mut target);
    assert_eq!(target.keyspace.time(), CORRECTED);
}

#[test]
fn a_shard_with_buckets_adopts_no_keys_until_its_own_time_has_gone_back() {
    let (mut home, mut other) = shards();
    expire_at(&mut home, AHEAD, 0);
    release(&mut home);
    adopt(&home, &mut other);
    home.apply(Step::Drop(1).encode());

    expire_at(&mut other, CORRECTED, 0);
    run_at(&mut other, CORRECTED, "SET a v EX 60");
    other.apply(Step::Release(Move { number: 2, to: 1, buckets: bucket_of(slot_of(b"a")), is_first: false }).encode());
    home.keyspace.offer(Parcel::of(2, &other.keyspace.released(2).unwrap()));
    let adoption = Step::Adopt(other.keyspace.adoption(2, &mut Vec::new()).unwrap()).encode();

    home.apply(adoption.clone());
    expire_at(&mut home, CORRECTED, 0);
    home.apply(adoption);
    assert_eq!(run_at(&mut home, CORRECTED, "TTL a"), r":60\r\n");
}

#[test]
fn a_site_shares_its_acknowledgements_after_its_time_has_gone_back() {
    let [mut first, mut second] = sites();
    run_at(&mut first, AHEAD, "XGROUP CREATE q g 0 MKSTREAM");
    for (time, id) in [(AHEAD, 1), (CORRECTED, 2)] {
        expire_at(&mut first, time, 0);
        run_at(&mut first, time, &format!("XADD q {id}-* f v"));
        assert!(run_at(&mut first, time, "XREADGROUP GROUP g c NOACK STREAMS q >").contains(&format!("{id}-")));
    }

    send(&first, &mut second, PAGE_BYTES);
    assert_eq!(run_at(&mut second, RIGHT, "XLEN q"), r":2\r\n");
    assert_eq!(run_at(&mut second, RIGHT, "XREADGROUP GROUP g c STREAMS q >"), r"*-1\r\n");
}

#[test]
fn times_of_a_later_era_are_written_unchanged() {
    let mut member = Member::at_level(level::ERAS);
    let mut entry = BytesMut::new();
    let stamp = Stamp { era: CORRECTED.era, time_ms: CORRECTED.ms, seed: 1 };
    encode_entry_at(level::ERAS, stamp, &[encode_expire_unit(std::iter::empty())], &mut entry);
    member.keyspace.apply(&entry, false).unwrap();

    let files = [("entry".to_owned(), entry.to_vec()), ("header".to_owned(), member.keyspace.view().header())];
    golden::check("eras", include_str!("../../tests/formats/eras-v11.hex"), &files);
}
