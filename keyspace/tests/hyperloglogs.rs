//! HyperLogLogs must have the same bytes as in Redis. The sums and counts here were recorded from Redis 7.2.6.

use crate::common::Member;
use quorate_keyspace::encode_level_unit;

/// FNV-1a of a reply as the tests show it.
fn sum(reply: &str) -> u64 {
    reply.bytes().fold(0xcbf2_9ce4_8422_2325, |sum, byte| (sum ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}

/// Adds numbers to a key, 500 with each command.
fn add(member: &mut Member, key: &str, numbers: std::ops::Range<u32>) {
    member.run(&format!("PFADD {key}"));
    for first in numbers.clone().step_by(500) {
        let some: Vec<String> = (first..numbers.end.min(first + 500)).map(|n| n.to_string()).collect();
        member.run(&format!("PFADD {key} {}", some.join(" ")));
    }
}

#[test]
fn the_bytes_and_counts_are_those_of_redis() {
    for (longest, elements, length, bytes, count) in [
        (3000, 0, 18, 0xecce_9b53_c273_a5f3, 0),
        (3000, 10, 48, 0x6b88_8282_42cf_0461, 10),
        (3000, 1000, 1923, 0x91c3_286a_ddaf_9de9, 1001),
        (3000, 2000, 12_304, 0xdda5_81de_db5f_3f75, 2007),
        (3000, 100_000, 12_304, 0x2047_1f6b_3a98_32bf, 99_565),
        (16_000, 2000, 3535, 0x30c1_7325_f33d_1f3c, 2007),
        (16_000, 5000, 7226, 0x6157_dafa_340e_a475, 4985),
    ] {
        let mut member = Member::default();
        member.set("hll-sparse-max-bytes", longest);
        add(&mut member, "h", 0..elements);
        member.expect("STRLEN h", &format!(":{length}\r\n"));
        assert_eq!(sum(&member.run("GET h")), bytes, "{elements} elements, at most {longest} bytes");
        member.expect("PFCOUNT h", &format!(":{count}\r\n"));
    }
}

#[test]
fn merges_give_the_bytes_of_redis() {
    let mut member = Member::default();
    add(&mut member, "a", 0..300);
    add(&mut member, "b", 200..700);
    member.expect("PFMERGE a b", "+OK\r\n");
    assert_eq!(sum(&member.run("GET a")), 0xafdb_4eb2_3e56_ed69);
    add(&mut member, "d", 0..5000);
    member.expect("PFMERGE a missing d", "+OK\r\n");
    assert_eq!(sum(&member.run("GET a")), 0x7222_b761_d390_bd09);
    member.expect("PFCOUNT b missing d", ":4985\r\n");
}

#[test]
fn reads_change_nothing_and_return_a_valid_stored_count() {
    let mut member = Member::default();
    member.run("PFADD h a b c");
    let before = member.run("GET h");
    assert!(before.contains(r"HYLL\x01\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x80"), "{before}");
    member.expect("PFCOUNT h", ":3\r\n");
    assert_eq!(member.run("GET h"), before);
    // The last byte of the header says that the count of 258 is valid.
    member.run(r#"SETRANGE h 8 "\x02\x01\x00\x00\x00\x00\x00\x00""#);
    member.expect("PFCOUNT h", ":258\r\n");
    member.expect("PFADD h a", ":0\r\n");
    member.expect("PFCOUNT h", ":258\r\n");
    member.expect("PFADD h d", ":1\r\n");
    member.expect("PFCOUNT h", ":4\r\n");
}

#[test]
fn merges_create_no_more_than_the_memory_limit() {
    let mut member = Member::default();
    // From level 4 on, the whole transaction fails.
    member.apply(encode_level_unit(3));
    member.set("write-memory-limit", 4 << 20);
    add(&mut member, "large", 0..5000);
    let lines: Vec<String> = (0..400).map(|n| format!("PFMERGE copy{n} large")).collect();
    let replies = member.transaction(&[], &lines.iter().map(String::as_str).collect::<Vec<_>>());
    let (length, limit) = (12_304, 4 << 20);
    assert_eq!(replies.matches("+OK").count(), limit / length);
    assert_eq!(replies.matches("-ERR command not executed: it exceeds the memory limit").count(), 400 - limit / length);
    member.expect("DBSIZE", &format!(":{}\r\n", limit / length + 1));
}

#[test]
fn a_change_keeps_the_ttl_and_an_unchanged_value_its_revision() {
    let mut member = Member::default();
    member.expect("PFADD h", ":1\r\n");
    member.run("PEXPIRE h 5000");
    let watch = member.watch("h");
    member.expect("PFADD h", ":0\r\n");
    assert_eq!(member.transaction(std::slice::from_ref(&watch), &["PFADD h x"]), r"*1\r\n:1\r\n");
    assert_eq!(member.transaction(&[watch], &["PFADD h y"]), r"*-1\r\n");
    member.run("PFMERGE h h");
    member.expect("PTTL h", ":5000\r\n");
    member.expect("OBJECT ENCODING h", "$3\r\nraw\r\n");
}

#[test]
fn damaged_values_are_rejected_and_stay() {
    const NOT_ONE: &str = "-WRONGTYPE Key is not a valid HyperLogLog string value.\r\n";
    const CORRUPT: &str = "-INVALIDOBJ Corrupted HLL object detected\r\n";
    let head = |encoding: &str| format!(r"HYLL\x0{encoding}\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x80");
    let (sparse, dense) = (head("1"), head("0"));
    let cases = [
        ("12345".to_owned(), NOT_ONE),
        ("HYLL".to_owned(), NOT_ONE),
        (sparse.replace('Y', "y"), NOT_ONE),
        (head("2"), NOT_ONE),
        (dense, NOT_ONE),
        (sparse.clone(), CORRUPT),
        // Half of a run, too few registers, and too many.
        (format!(r"{sparse}\x7f"), CORRUPT),
        (format!(r"{sparse}\x7f\xfe"), CORRUPT),
        (format!(r"{sparse}\x7f\xff\x00"), CORRUPT),
    ];
    for (value, error) in cases {
        let mut member = Member::default();
        member.run(&format!("SET h \"{value}\""));
        member.run("PFADD fine a");
        let before = member.run("GET h");
        for line in ["PFCOUNT h", "PFCOUNT fine h", "PFMERGE fine h", "PFMERGE h fine", "PFDEBUG GETREG h"] {
            member.expect(line, error);
        }
        assert_eq!(member.run("GET h"), before);
        member.expect("PFCOUNT fine", ":1\r\n");
    }
    let mut member = Member::default();
    member.run("HSET h f v");
    member.expect("PFADD h a", "-WRONGTYPE Operation against a key holding the wrong kind of value\r\n");
}

#[test]
fn a_very_long_damaged_value_is_rejected_at_once() {
    let mut member = Member::default();
    member.run_args(&[b"SET".to_vec(), b"h".to_vec(), [&b"HYLL\x01"[..], &[0; 11], &[0; 60_000]].concat()]);
    for line in ["PFADD h a", "PFCOUNT h", "PFMERGE h", "PFDEBUG DECODE h"] {
        member.expect(line, "-INVALIDOBJ Corrupted HLL object detected\r\n");
    }
}

#[test]
fn the_self_test_passes() {
    let mut member = Member::default();
    member.expect("PFSELFTEST", "+OK\r\n");
}
