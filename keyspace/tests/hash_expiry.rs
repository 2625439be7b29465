//! Fields that expire: reads hide them at once, entries remove them, and their TTL is part of the state.

use std::collections::BTreeSet;

use crate::common::{Member, fingerprint, words};
use quorate_keyspace::commands;
use quorate_keyspace::{Args, LEVEL, Moment, ReplyBuf, encode_level_unit};

/// Runs the test for packed hashes, and for tables.
fn for_both_forms(test: impl Fn(Member, bool)) {
    for table in [false, true] {
        let mut member = Member::default();
        member.apply(encode_level_unit(LEVEL));
        member.set("hash-max-listpack-entries", if table { 0 } else { 8000 });
        test(member, table);
    }
}

fn hidden(member: &Member, line: &str) -> u64 {
    let moment = Moment::new(member.now_ms, 1);
    let args = words(line);
    let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
    let (command, at) = commands::lookup_full(&args).unwrap();
    member.keyspace.read_at(&moment, 1, 0, command, Args::new(&args, at), &mut ReplyBuf::new(member.proto));
    moment.hidden()
}

#[test]
fn an_expired_field_is_invisible_to_every_command() {
    for_both_forms(|mut member, table| {
        member.run("HSET h stay one gone 22 also 333");
        member.run("HPEXPIRE h 100 FIELDS 2 gone also");
        member.now_ms += 99;
        member.expect("HGET h gone", "$2\r\n22\r\n");
        member.expect("HLEN h", ":3\r\n");
        member.expect("HPTTL h FIELDS 2 gone stay", "*2\r\n:1\r\n:-1\r\n");
        member.now_ms += 1;
        for (line, reply) in [
            ("HGET h gone", "$-1\r\n"),
            ("HMGET h gone stay", "*2\r\n$-1\r\n$3\r\none\r\n"),
            ("HEXISTS h gone", ":0\r\n"),
            ("HSTRLEN h gone", ":0\r\n"),
            ("HLEN h", ":1\r\n"),
            ("HGETALL h", "*2\r\n$4\r\nstay\r\n$3\r\none\r\n"),
            ("HKEYS h", "*1\r\n$4\r\nstay\r\n"),
            ("HVALS h", "*1\r\n$3\r\none\r\n"),
            ("HSCAN h 0", "*2\r\n$1\r\n0\r\n*2\r\n$4\r\nstay\r\n$3\r\none\r\n"),
            ("HRANDFIELD h", "$4\r\nstay\r\n"),
            ("HRANDFIELD h 5", "*1\r\n$4\r\nstay\r\n"),
            ("HRANDFIELD h -2", "*2\r\n$4\r\nstay\r\n$4\r\nstay\r\n"),
            ("HTTL h FIELDS 1 gone", "*1\r\n:-2\r\n"),
            ("HPERSIST h FIELDS 1 gone", "*1\r\n:-2\r\n"),
            ("HEXPIRE h 10 FIELDS 1 gone", "*1\r\n:-2\r\n"),
            ("HGETEX h PERSIST FIELDS 1 gone", "*1\r\n$-1\r\n"),
            ("HGETDEL h FIELDS 1 gone", "*1\r\n$-1\r\n"),
            ("HDEL h gone", ":0\r\n"),
            ("HSETEX h FXX FIELDS 1 gone 1", ":0\r\n"),
            // Writes start from nothing.
            ("HINCRBY h also 1", ":1\r\n"),
            ("HTTL h FIELDS 1 also", "*1\r\n:-1\r\n"),
            ("HSETNX h gone x", ":1\r\n"),
            ("HLEN h", ":3\r\n"),
        ] {
            assert_eq!(member.run(line), crate::common::shown(reply.as_bytes()), "{line}, table {table}");
        }
    });
}

#[test]
fn only_a_changed_ttl_copies_the_value() {
    for_both_forms(|mut member, _| {
        member.set("hash-max-listpack-value", 8000);
        member.run(&format!("HSET h f {}", "x".repeat(5000)));
        member.set("write-memory-limit", 1 << 20);
        let expire = |times| format!("HPEXPIREAT h {} FIELDS {times}{}", 1_u64 << 45, " f".repeat(times));
        assert!(member.run(&expire(1000)).contains("write-memory-limit"));
        member.expect("HPTTL h FIELDS 1 f", "*1\r\n:-1\r\n");
        member.expect(&expire(1), "*1\r\n:1\r\n");
        member.expect(&expire(1000), &format!("*1000\r\n{}", ":1\r\n".repeat(1000)));
    });
}

#[test]
fn a_hash_is_gone_with_its_last_field() {
    for_both_forms(|mut member, _| {
        member.run("HSET h a 1 b 2");
        member.run("EXPIRE h 1000");
        member.run("HPEXPIRE h 100 FIELDS 1 a");
        member.run("HPEXPIRE h 200 FIELDS 1 b");
        member.now_ms += 100;
        member.expect("EXISTS h", ":1\r\n");
        member.now_ms += 100;
        for (line, reply) in [
            ("EXISTS h", ":0\r\n"),
            ("TYPE h", "+none\r\n"),
            ("TTL h", ":-2\r\n"),
            ("KEYS *", "*0\r\n"),
            ("SCAN 0", "*2\r\n$1\r\n0\r\n*0\r\n"),
            ("RANDOMKEY", "$-1\r\n"),
            ("DUMP h", "$-1\r\n"),
            ("RENAMENX h other", "-ERR no such key\r\n"),
            ("GET h", "$-1\r\n"),
            ("HSET h c 3", ":1\r\n"),
            ("TTL h", ":-1\r\n"),
            ("HGETALL h", "*2\r\n$1\r\nc\r\n$1\r\n3\r\n"),
            ("HPEXPIRE h 10 FIELDS 1 c", "*1\r\n:1\r\n"),
        ] {
            member.expect(line, reply);
        }
        member.run("EXPIRE h 1000");
        member.now_ms += 10;
        member.expect("SET h text KEEPTTL", "+OK\r\n");
        member.expect("TTL h", ":-1\r\n");
    });
}

#[test]
fn deleting_the_last_live_field_deletes_the_key() {
    for_both_forms(|mut member, _| {
        member.run("HSET h a 1 b 2");
        member.run("HPEXPIRE h 100 FIELDS 1 a");
        member.now_ms += 100;
        member.expect("HDEL h b", ":1\r\n");
        assert_eq!(member.keyspace.dbsize(0), 0, "nothing is left for a later entry to remove");
        assert!(member.keyspace.due(u64::MAX, 10).is_empty());
    });
}

#[test]
fn entries_remove_expired_fields_in_bounded_steps() {
    for_both_forms(|mut member, table| {
        let fields: String = (0..300).map(|n| format!(" f{n} {n}")).collect();
        member.run(&format!("HSET h stay 1{fields}"));
        let names: String = (0..300).map(|n| format!(" f{n}")).collect();
        member.run(&format!("HPEXPIRE h 100 FIELDS 300{names}"));
        assert!(member.keyspace.due(member.now_ms + 99, 10).is_empty());
        member.now_ms += 100;
        assert_eq!(member.expire_due(1), 1, "table {table}");
        let left = 300 - member.keyspace.expired_fields();
        assert!((1..300).contains(&left), "one step removed {}", 300 - left);
        member.expect("HLEN h", ":1\r\n");
        let (mut restored, steps) = (member.restored(), member.expire_due(10));
        assert!((2..10).contains(&steps), "{steps} steps for {left} fields");
        assert_eq!(member.keyspace.expired_fields(), 300);
        assert!(member.keyspace.due(u64::MAX, 10).is_empty());
        restored.expire_due(10);
        assert_eq!(fingerprint(&member.keyspace.view()), fingerprint(&restored.keyspace.view()));
        member.expect("HGETALL h", "*2\r\n$4\r\nstay\r\n$1\r\n1\r\n");
        assert_eq!(member.keyspace.expired_keys(), 0);
    });
}

#[test]
fn the_expiry_index_follows_the_fields() {
    for_both_forms(|mut member, _| {
        let due = |member: &Member| member.keyspace.due(member.now_ms + 100, 10).len();
        member.run("HSET h a 1 b 2");
        for (line, expected) in [
            ("HPEXPIRE h 100 FIELDS 1 a", 1),
            ("HPEXPIRE h 200 FIELDS 1 a", 0),
            ("HPEXPIRE h 50 FIELDS 1 b", 1),
            ("HPERSIST h FIELDS 1 b", 0),
            ("HPEXPIRE h 100 FIELDS 2 a b", 1),
            ("HSET h a 1", 1),
            ("HDEL h b", 0),
            ("HPEXPIRE h 100 FIELDS 1 a", 1),
            ("RENAME h i", 1),
            ("COPY i h", 2),
            ("PEXPIRE h 50", 2),
            ("PERSIST h", 2),
            ("SET h 1", 1),
            ("SWAPDB 0 1", 1),
            ("FLUSHALL", 0),
        ] {
            member.run(line);
            assert_eq!(due(&member), expected, "{line}");
            assert_eq!(due(&member.restored()), expected, "{line}, restored");
        }
    });
}

#[test]
fn reads_count_the_fields_that_they_hide() {
    for_both_forms(|mut member, _| {
        member.run("HSET h stay 1 gone 2");
        member.run("HPEXPIRE h 100 FIELDS 1 gone");
        let reads =
            ["HGET h gone", "HGETALL h", "HLEN h", "HSCAN h 0", "HRANDFIELD h", "HTTL h FIELDS 1 gone", "DUMP h"];
        for line in reads {
            assert_eq!(hidden(&member, line), 0, "{line}: the field is there");
        }
        member.now_ms += 100;
        for line in reads {
            assert!(hidden(&member, line) > 0, "{line}: another leader may show the field again");
        }
        for line in ["HGET h stay", "HEXISTS h stay", "TTL h", "EXISTS h"] {
            assert_eq!(hidden(&member, line), 0, "{line} does not depend on the expired field");
        }
    });
}

#[test]
fn random_fields_are_never_expired_ones() {
    for_both_forms(|mut member, _| {
        for n in 0..40 {
            member.run(&format!("HSETEX h PX {} FIELDS 1 f{n} {n}", if n % 3 == 0 { 1000 } else { 100 }));
        }
        member.now_ms += 100;
        for line in ["HRANDFIELD h -20", "HRANDFIELD h 2", "HRANDFIELD h 12"] {
            let mut seen = BTreeSet::new();
            for seed in 0..200 {
                member.seed = seed;
                let reply = member.run(line);
                let names = reply.split("\\r\\n").filter_map(|line| line.strip_prefix('f')?.parse::<u32>().ok());
                seen.extend(names);
            }
            assert_eq!(seen, (0..40).step_by(3).collect(), "{line}");
        }
    });
}

#[test]
fn a_dump_has_the_ttls_but_no_expired_fields() {
    for_both_forms(|mut member, table| {
        member.run("HSET h a 1 b hello c 3 d 4");
        member.run("HPEXPIRE h 300 FIELDS 1 b");
        member.run("HPEXPIRE h 200 FIELDS 1 d");
        member.run("HPEXPIRE h 100 FIELDS 1 a");
        member.now_ms += 100;
        let dump = |member: &Member| {
            let args: [&[u8]; 2] = [b"DUMP", b"h"];
            let (command, at) = commands::lookup_full(&args).unwrap();
            let mut out = ReplyBuf::new(member.proto);
            member.keyspace.read_at(&member.moment(), 1, 0, command, Args::new(&args, at), &mut out);
            let reply = out.take();
            let start = reply.iter().position(|byte| *byte == b'\n').unwrap() + 1;
            reply[start..reply.len() - 2].to_vec()
        };
        let payload = dump(&member);
        assert_eq!(payload[0], if table { 24 } else { 25 });
        let restore = |key: &[u8]| [b"RESTORE", key, b"0", &payload].map(<[u8]>::to_vec);
        assert_eq!(member.run_args(&restore(b"copy")), "+OK\\r\\n");
        member.expect("HMGET copy a b c d", "*4\r\n$-1\r\n$5\r\nhello\r\n$1\r\n3\r\n$1\r\n4\r\n");
        member.expect("HPTTL copy FIELDS 4 a b c d", "*4\r\n:-2\r\n:200\r\n:-1\r\n:100\r\n");
        let mut old = Member::default();
        assert!(old.run_args(&restore(b"copy")).starts_with("-ERR"), "earlier builds reject it, too");
        // Without a TTL, earlier versions of Redis can read the payload.
        member.run("HPERSIST h FIELDS 2 b d");
        assert_eq!(dump(&member)[0], if table { 4 } else { 16 });
    });
}

/// `HSET h a 1 b hello c "" d 12345678901`, where `b` expires at 2000000000123 and `d` at 2000000000000.
const PAYLOADS_OF_REDIS: [&str; 2] = [
    "197b204aa9d10100004040400000000c00816402f4351cdcdf0200000009f400204aa9d1010000098162028568656c6c6f06f47b204aa9d1010000\
     098161020101000181630280010001ff0c0055478af86e7d8acf",
    "1800204aa9d101000004000161c0010101640b313233343536373839303100016300407c01620568656c6c6f0c003342db1fb61b219d",
];

#[test]
fn payloads_of_redis_7_4_are_accepted() {
    for_both_forms(|mut member, _| {
        for payload in PAYLOADS_OF_REDIS {
            let digits: Vec<u8> = payload.bytes().filter(u8::is_ascii_hexdigit).collect();
            let bytes = digits.chunks(2).map(|two| u8::from_str_radix(str::from_utf8(two).unwrap(), 16).unwrap());
            let args = [&b"RESTORE"[..], b"h", b"0", &bytes.collect::<Vec<_>>(), b"REPLACE"].map(<[u8]>::to_vec);
            assert_eq!(member.run_args(&args), "+OK\\r\\n");
            member.expect("HMGET h a b c d", "*4\r\n$1\r\n1\r\n$5\r\nhello\r\n$0\r\n\r\n$11\r\n12345678901\r\n");
            member
                .expect("HPEXPIRETIME h FIELDS 4 a b c d", "*4\r\n:-1\r\n:2000000000123\r\n:-1\r\n:2000000000000\r\n");
            member.expect("HLEN h", ":4\r\n");
        }
    });
}

/// As Redis 8.0 documents them.
#[test]
fn commands_that_combine_values_and_ttls() {
    for_both_forms(|mut member, _| {
        for (line, reply) in [
            ("HSETEX h EX 10 FIELDS 2 a 1 b 2", ":1\r\n"),
            ("HTTL h FIELDS 2 a b", "*2\r\n:10\r\n:10\r\n"),
            ("HSETEX h FNX FIELDS 2 a 9 c 9", ":0\r\n"),
            ("HSETEX h FXX FIELDS 2 a 9 c 9", ":0\r\n"),
            ("HSETEX new FXX FIELDS 1 a 9", ":0\r\n"),
            ("HSETEX h fxx KEEPTTL FIELDS 2 a 3 b 4", ":1\r\n"),
            ("HTTL h FIELDS 2 a b", "*2\r\n:10\r\n:10\r\n"),
            ("HSETEX h FNX PX 1500 FIELDS 1 c 5", ":1\r\n"),
            ("HPTTL h FIELDS 1 c", "*1\r\n:1500\r\n"),
            ("HSETEX h FIELDS 1 a 1", ":1\r\n"),
            ("HTTL h FIELDS 1 a", "*1\r\n:-1\r\n"),
            ("HSETEX h PXAT 1 FIELDS 2 a 1 x 1", ":1\r\n"),
            ("HMGET h a x", "*2\r\n$-1\r\n$-1\r\n"),
            (
                "HSETEX h EX 1 KEEPTTL FIELDS 1 a 1",
                "-ERR Only one of EX, PX, EXAT, PXAT or KEEPTTL arguments can be specified\r\n",
            ),
            ("HSETEX h FNX FXX FIELDS 1 a 1", "-ERR Only one of FXX or FNX arguments can be specified\r\n"),
            ("HSETEX h WHAT FIELDS 1 a 1", "-ERR unknown argument: WHAT\r\n"),
            ("HSETEX h EX -1 FIELDS 1 a 1", "-ERR invalid expire time, must be >= 0\r\n"),
            ("HSETEX h EX 99999999999 FIELDS 1 a 1", "-ERR invalid expire time in 'hsetex' command\r\n"),
            ("HSETEX h FIELDS 0 a 1", "-ERR invalid number of fields\r\n"),
            ("HSETEX h FIELDS 2 a 1", "-ERR wrong number of arguments\r\n"),
            ("HSETEX h FIELDS 1 a 1 b", "-ERR unknown argument: b\r\n"),
            ("HGETEX h FIELDS 2 b none", "*2\r\n$1\r\n4\r\n$-1\r\n"),
            ("HTTL h FIELDS 1 b", "*1\r\n:10\r\n"),
            ("HGETEX h EX 20 FIELDS 1 b", "*1\r\n$1\r\n4\r\n"),
            ("HTTL h FIELDS 1 b", "*1\r\n:20\r\n"),
            ("HGETEX h PERSIST FIELDS 1 b", "*1\r\n$1\r\n4\r\n"),
            ("HTTL h FIELDS 1 b", "*1\r\n:-1\r\n"),
            ("HGETEX h PX 0 FIELDS 2 b b", "*2\r\n$1\r\n4\r\n$-1\r\n"),
            ("HGETEX none FIELDS 1 b", "*1\r\n$-1\r\n"),
            ("HGETEX h 2 a b", "-ERR unknown argument: 2\r\n"),
            ("HGETEX h FIELDS 2 a", "-ERR wrong number of arguments\r\n"),
            ("HGETDEL h FIELDS 3 c none c", "*3\r\n$1\r\n5\r\n$-1\r\n$-1\r\n"),
            ("EXISTS h", ":0\r\n"),
            ("HGETDEL h FIELDS 0 c", "-ERR Number of fields must be a positive integer\r\n"),
        ] {
            member.expect(line, reply);
        }
    });
}
