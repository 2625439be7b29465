//! Tests of the server commands on a group of one: replies in both protocol versions, and the tables compared with
//! those of a real Redis.

use quorate_common::acl::{DEFAULT, Rules};
use quorate_common::resp::Reply;
use quorate_raft::Role;

use super::test_member::TestMember;
use super::*;

/// Deliberate differences from Redis 7.0.15: the command, the field of its line, and the reason.
const DIFFERENCES: &[(&str, usize, &str)] = &[
    ("acl|deluser", 2, LOADED),
    ("acl|load", 2, LOADED),
    ("acl|save", 2, LOADED),
    ("acl|setuser", 2, LOADED),
    ("client|setname", 7, TIPS),
    ("config|resetstat", 7, TIPS),
    ("config|rewrite", 7, TIPS),
    ("latency|reset", 7, TIPS),
    ("msetnx", 7, TIPS),
    ("randomkey", 7, TIPS),
    ("scan", 7, TIPS),
    ("cluster|shards", 2, "7.2 answers while loading"),
    ("cluster|slots", 2, "7.2 answers while loading"),
    ("command|getkeys", 1, "7.2 takes a command without arguments"),
    ("command|getkeysandflags", 1, "7.2 takes a command without arguments"),
    ("exec", 1, CONDITIONS),
    ("exec", 2, CONDITIONS),
    ("exec", 8, CONDITIONS),
    ("zrank", 1, "7.2 adds WITHSCORE"),
    ("zrevrank", 1, "7.2 adds WITHSCORE"),
    ("wait", 2, SCRIPTS),
    ("blmove", 2, SCRIPTS),
    ("blpop", 2, SCRIPTS),
    ("brpop", 2, SCRIPTS),
    ("brpoplpush", 2, SCRIPTS),
    ("bzpopmax", 2, SCRIPTS),
    ("bzpopmin", 2, SCRIPTS),
];

const LOADED: &str = "the users are part of the data, so it cannot run while that is loading";
const CONDITIONS: &str = "it takes conditions on keys, as in Valkey";
const TIPS: &str = "7.2 gives more tips";
const SCRIPTS: &str = "7.2 lets scripts call it";

/// `redis_7_0.txt` holds the reply of Redis 7.0.15 to COMMAND, one command per line: name, arity, flags, first key,
/// last key, step, categories, tips, key specs.
#[tokio::test]
async fn shared_commands_match_the_table_of_redis() {
    let genuine: Vec<Vec<&str>> = include_str!("redis_7_0.txt").lines().map(|l| l.split(' ').collect()).collect();
    let ours: Vec<Vec<String>> = command_lines(&TestMember::new().await.reply(Proto::Resp3, "command").await);
    let mut shared = 0;
    let mut wrong = String::new();
    for line in &ours {
        let Some(theirs) = genuine.iter().find(|g| g[0] == line[0]) else { continue };
        shared += 1;
        for (at, (ours, theirs)) in line.iter().zip(theirs).enumerate() {
            let meant = DIFFERENCES.iter().any(|(name, field, _)| *name == line[0] && *field == at);
            if ours != theirs && !meant {
                wrong.push_str(&format!("{} field {at}: {ours}, genuine {theirs}\n", line[0]));
            }
        }
    }
    assert!(wrong.is_empty(), "\n{wrong}");
    assert!(shared > 150, "{shared} commands were compared");
}

fn word(reply: &Reply) -> String {
    String::from_utf8(reply.text().expect("a text").to_vec()).unwrap()
}

fn words(reply: &Reply) -> String {
    let mut words: Vec<String> = reply.elements().expect("a set").iter().map(word).collect();
    words.sort();
    if words.is_empty() { "-".to_owned() } else { words.join(",").replace(' ', "_") }
}

fn number(reply: &Reply) -> i64 {
    match reply {
        Reply::Int(n) => *n,
        other => panic!("{other:?} is no number"),
    }
}

fn command_lines(reply: &Reply) -> Vec<Vec<String>> {
    let mut lines = Vec::new();
    for info in reply.elements().expect("an array") {
        let f = info.elements().expect("ten fields");
        assert_eq!(f.len(), 10);
        let specs: Vec<String> = f[8].elements().unwrap().iter().map(key_spec).collect();
        lines.push(vec![
            word(&f[0]),
            number(&f[1]).to_string(),
            words(&f[2]),
            number(&f[3]).to_string(),
            number(&f[4]).to_string(),
            number(&f[5]).to_string(),
            words(&f[6]),
            words(&f[7]),
            if specs.is_empty() { "-".to_owned() } else { specs.join("|") },
        ]);
        lines.extend(command_lines(&f[9]));
    }
    lines
}

fn field<'r>(reply: &'r Reply, name: &str) -> &'r Reply {
    let Reply::Map(pairs) = reply else { panic!("{reply:?} is no map") };
    &pairs.iter().find(|(key, _)| key.text() == Some(name.as_bytes())).unwrap_or_else(|| panic!("no {name}")).1
}

fn key_spec(spec: &Reply) -> String {
    let part = |name: &str| {
        let part = field(spec, name);
        let Reply::Map(pairs) = field(part, "spec") else { panic!("no map") };
        let mut pairs: Vec<String> = pairs
            .iter()
            .map(|(key, value)| match value {
                Reply::Int(n) => format!("{}={n}", word(key)),
                text => format!("{}={}", word(key), word(text)),
            })
            .collect();
        pairs.sort();
        format!("{}:{}", word(field(part, "type")), pairs.join("/"))
    };
    format!("{};{};{}", words(field(spec, "flags")).replace(',', "+"), part("begin_search"), part("find_keys"))
}

#[test]
fn no_name_is_taken_twice_and_indexes_are_dense() {
    let entries = catalog().entries();
    let mut names: Vec<&str> = entries.iter().map(|e| e.full_name.as_str()).collect();
    names.sort_unstable();
    let count = names.len();
    names.dedup();
    assert_eq!(names.len(), count);
    for (at, entry) in entries.iter().enumerate() {
        assert_eq!(entry.index, at);
        assert_eq!(entry.full_name, entry.full_name.to_lowercase());
        assert!(!entry.meta.summary.is_empty(), "{} has no summary", entry.full_name);
        let name = entry.full_name.to_uppercase();
        assert_eq!(catalog().lookup_full(name.as_bytes()).map(|e| e.index), Some(at));
        assert!(entry.subcommands.iter().all(|sub| entries[*sub].is_sub));
    }
    assert!(catalog().lookup(b"nosuch").is_none() && catalog().lookup(b"").is_none());
}

#[test]
fn a_line_resolves_to_its_command_or_to_redis_own_error() {
    let resolve = |line: &str| {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        catalog().resolve(&args).map(|(entry, at)| (entry.full_name.as_str(), at)).map_err(|e| e.to_string())
    };
    assert_eq!(resolve("GET k"), Ok(("get", 1)));
    assert_eq!(resolve("Config GET x"), Ok(("config|get", 2)));
    assert_eq!(resolve("command"), Ok(("command", 1)));
    let wrong = |name: &str| Err(format!("ERR wrong number of arguments for '{name}' command"));
    assert_eq!(resolve("get"), wrong("get"));
    assert_eq!(resolve("config"), wrong("config"));
    assert_eq!(resolve("config get"), wrong("config|get"));
    assert_eq!(resolve("config nosuch"), Err("ERR unknown subcommand 'nosuch'. Try CONFIG HELP.".to_owned()));
    assert!(
        resolve("nosuch a").unwrap_err().starts_with("ERR unknown command 'nosuch', with args beginning with: 'a'")
    );
}

#[tokio::test]
async fn command_answers_in_the_shapes_of_both_protocols() {
    let member = TestMember::new().await;
    let time = member.bytes(Proto::Resp3, &["COMMAND", "INFO", "time"]).await;
    assert_eq!(
        &time[..],
        b"*1\r\n*10\r\n$4\r\ntime\r\n:1\r\n~3\r\n+loading\r\n+stale\r\n+fast\r\n:0\r\n:0\r\n:0\r\n~1\r\n+@fast\r\n~1\r\n\
          $23\r\nnondeterministic_output\r\n~0\r\n~0\r\n"
    );
    let two = member.reply(Proto::Resp2, "command info nosuch config|get").await;
    let two = two.elements().unwrap();
    assert_eq!(two[0], Reply::Null);
    assert_eq!(word(&two[1].elements().unwrap()[0]), "config|get");
    let Reply::Int(count) = member.reply(Proto::Resp2, "command count").await else { panic!() };
    assert_eq!(member.reply(Proto::Resp2, "command").await.elements().unwrap().len(), count as usize);
    assert_eq!(member.reply(Proto::Resp2, "command info").await.elements().unwrap().len(), count as usize);

    let docs = member.reply(Proto::Resp3, "command docs nosuch config slaveof debug").await;
    let get = field(field(field(&docs, "config"), "subcommands"), "config|get");
    assert_eq!(word(field(get, "group")), "server");
    let parameter = &field(get, "arguments").elements().unwrap()[0];
    assert_eq!(word(field(parameter, "name")), "parameter");
    assert_eq!(words(field(parameter, "flags")), "multiple");
    assert_eq!(word(field(field(&docs, "slaveof"), "deprecated_since")), "5.0.0");
    assert_eq!(words(field(field(&docs, "slaveof"), "doc_flags")), "deprecated");
    assert_eq!(words(field(field(&docs, "debug"), "doc_flags")), "syscmd");
    let Reply::Map(all) = member.reply(Proto::Resp3, "command docs").await else { panic!() };
    assert_eq!(all.len(), count as usize);
    let Reply::Array(flat) = member.reply(Proto::Resp2, "command docs get").await else { panic!() };
    assert_eq!(flat.len(), 2);
}

#[tokio::test]
async fn command_list_filters() {
    let member = TestMember::new().await;
    let names = async |line: &str| words(&member.reply(Proto::Resp2, line).await);
    assert_eq!(names("command list filterby pattern SLOWLOG|L*").await, "slowlog|len");
    assert_eq!(names("command list filterby module json").await, "-");
    assert_eq!(names("command list filterby aclcat nosuch").await, "-");
    let admin = names("command list filterby aclcat admin").await;
    assert!(admin.contains("config|set") && !admin.contains("config|help"), "{admin}");
    let all = member.reply(Proto::Resp2, "command list").await;
    assert_eq!(all.elements().unwrap().len(), catalog().entries().len());
    assert_eq!(member.text("command list filterby").await, "ERR syntax error");
    assert_eq!(member.text("command list filterby pattern").await, "ERR syntax error");
}

#[tokio::test]
async fn keys_are_found_in_any_command() {
    let member = TestMember::new().await;
    assert_eq!(words(&member.reply(Proto::Resp2, "command getkeys mset a 1 b 2").await), "a,b");
    assert_eq!(words(&member.reply(Proto::Resp2, "command getkeys memory usage foo").await), "foo");
    let flags = member.reply(Proto::Resp2, "command getkeysandflags set k v").await;
    let first = flags.elements().unwrap()[0].elements().unwrap();
    assert_eq!(word(&first[0]), "k");
    assert!(words(&first[1]).contains("OW"), "{first:?}");
    for (line, error) in [
        ("command getkeys nosuch a", "ERR Invalid command specified"),
        ("command getkeys time", "ERR The command has no key arguments"),
        ("command getkeys get", "ERR Invalid number of arguments specified for command"),
    ] {
        assert_eq!(member.text(line).await, error);
    }
}

#[tokio::test]
async fn info_shows_the_sections_that_are_asked_for() {
    let member = TestMember::new().await;
    member.write(&["set", "k", "v"]).await;
    let titles =
        |text: &str| -> Vec<String> { text.lines().filter(|l| l.starts_with('#')).map(str::to_owned).collect() };
    let default = member.text("info").await;
    assert!(default.contains("\r\n\r\n# Raft\r\n"), "{default}");
    assert!(!default.contains("# Commandstats"));
    assert_eq!(titles(&member.text("info default").await), titles(&default));
    assert_eq!(titles(&member.text("INFO CPU keyspace cpu").await), ["# CPU", "# Keyspace"]);
    assert_eq!(member.text("info nosuch").await, "");
    let all = member.text("info all").await;
    assert!(all.contains("# Commandstats") && !all.contains("# Modules"));
    assert!(member.text("info everything").await.contains("# Modules"));
    assert_eq!(titles(&member.text("info all server").await), titles(&all));
    assert_eq!(member.text("info keyspace").await, "# Keyspace\r\ndb0:keys=1,expires=0,avg_ttl=0\r\n");
    for line in all.lines().filter(|l| !l.is_empty() && !l.starts_with('#')) {
        assert!(line.split_once(':').is_some_and(|(name, _)| !name.contains(' ')), "{line}");
    }
    assert!(matches!(member.reply(Proto::Resp3, "info server").await, Reply::Verbatim(_)));
}

#[tokio::test]
async fn info_shows_the_group_as_replication_and_as_raft() {
    let mut member = TestMember::new().await;
    let text = member.text("info replication raft").await;
    for line in [
        "role:master",
        "connected_slaves:2",
        "slave0:ip=127.0.0.1,port=7002,state=online,offset=90,lag=0",
        "raft_role:leader",
        "raft_leader:1",
        "raft_voters:2",
        "raft_learners:1",
        "raft_member_3:role=learner,voter=0,client=127.0.0.1:7003,peer=127.0.0.1:17003,admin=127.0.0.1:8003,matched=90,\
         lag=10,health=ok,clock_skew_ms=0",
    ] {
        assert!(text.lines().any(|l| l == line), "{line} is not in\n{text}");
    }
    member.group.role = Role::Follower;
    member.group.leader = Some(2);
    let text = member.text("info replication").await;
    assert!(text.contains("role:slave\r\nmaster_host:127.0.0.1\r\nmaster_port:7002\r\nmaster_link_status:up\r\n"));
}

#[tokio::test]
async fn counts_reach_info_and_resetstat_empties_them() {
    let member = TestMember::new().await;
    let get = catalog().lookup(b"get").unwrap().index;
    member.shared.metrics.commands.called(get, 2, 6_000);
    member.shared.metrics.commands.failed(get);
    member.shared.metrics.error_reply(b"WRONGTYPE Operation");
    let text = member.text("info commandstats errorstats latencystats stats").await;
    for line in [
        "cmdstat_get:calls=2,usec=6,usec_per_call=3.00,rejected_calls=0,failed_calls=1",
        "errorstat_WRONGTYPE:count=1",
        "total_commands_processed:2",
        "total_error_replies:1",
    ] {
        assert!(text.lines().any(|l| l == line), "{line} is not in\n{text}");
    }
    assert!(text.contains("latency_percentiles_usec_get:p50=3."), "{text}");
    let histogram = member.reply(Proto::Resp3, "latency histogram get nosuch").await;
    let get = field(&histogram, "get");
    assert_eq!(number(field(get, "calls")), 2);
    assert_eq!(*field(get, "histogram_usec"), Reply::Map(vec![(Reply::Int(4), Reply::Int(2))]));
    assert_eq!(member.text("config resetstat").await, "OK");
    assert!(!member.text("info commandstats errorstats").await.contains("stat_"));
}

#[tokio::test]
async fn config_sets_all_pairs_or_none() {
    let member = TestMember::new().await;
    assert_eq!(member.text("config set maxclients 5 hash-max-listpack-entries 3").await, "OK");
    assert!(member.text("config set maxclients 6 timeout x").await.starts_with("ERR CONFIG SET failed"));
    let found = member.reply(Proto::Resp2, "config get maxcl* hash-max-listpack-entries nosuch").await;
    assert_eq!(words(&found), "3,5,hash-max-listpack-entries,maxclients");
    assert_eq!(member.text("config set a 1 b").await, "ERR wrong number of arguments for 'config|set' command");
    assert_eq!(member.text("config rewrite").await, "ERR The server is running without a config file");
}

#[tokio::test]
async fn durability_commands_trigger_their_action() {
    let member = TestMember::new().await;
    let group = member.shard.executor().group();
    for (line, reply) in [("save", "OK"), ("debug reload", "OK"), ("bgsave schedule", "Background saving started")] {
        member.write(&["incr", "k"]).await;
        let mut events = group.events();
        assert_eq!(member.text(line).await, reply);
        while !matches!(events.next().await.unwrap(), quorate_raft::Event::Checkpoint { .. }) {}
    }
    for (line, reply) in [
        ("bgsave nosuch", "ERR syntax error"),
        ("wait a 0", "ERR value is not an integer or out of range"),
        ("wait 1 -1", "ERR timeout is negative"),
        ("wait 1 x", "ERR timeout is not an integer or out of range"),
        ("waitaof 2 1 0", "ERR value is out of range, value must between 0 and 1"),
    ] {
        assert_eq!(member.text(line).await, reply, "{line}");
    }
    assert_eq!(member.reply(Proto::Resp2, "wait 0 0").await, Reply::Int(0));
    assert_eq!(member.reply(Proto::Resp2, "waitaof 1 1 5").await, Reply::Array(vec![Reply::Int(1), Reply::Int(0)]));
    assert_eq!(member.reply(Proto::Resp2, "lastsave").await, Reply::Int(1_700_000_000));
}

#[tokio::test]
async fn shutdown_understands_its_words_and_says_nothing_when_it_works() {
    let member = TestMember::new().await;
    for line in ["shutdown save nosave", "shutdown abort now", "shutdown later"] {
        assert_eq!(member.text(line).await, "ERR syntax error", "{line}");
    }
    assert_eq!(member.text("shutdown abort").await, "ERR No shutdown in progress.");
    assert!(futures_util::FutureExt::now_or_never(member.shared.member().stop.requested()).is_none());
    assert!(member.bytes(Proto::Resp2, &["SHUTDOWN", "NOSAVE", "NOW", "FORCE"]).await.is_empty());
    assert!(member.shared.member().stop.take().now);
}

#[tokio::test]
async fn role_and_failover_speak_of_the_group() {
    let mut member = TestMember::new().await;
    let role = member.reply(Proto::Resp2, "role").await;
    let role = role.elements().unwrap();
    assert_eq!((word(&role[0]).as_str(), number(&role[1])), ("master", 100));
    assert_eq!(words(&role[2].elements().unwrap()[0]), "127.0.0.1,7002,90");
    // The real group has only this member.
    let refusal = member.text("failover to 127.0.0.1 7002 force timeout 500").await;
    assert!(refusal.starts_with("ERR ") && refusal.contains("member 2"), "{refusal}");
    assert_eq!(member.text("failover to 127.0.0.1 9").await, "ERR FAILOVER target HOST and PORT is not a replica.");
    assert_eq!(member.text("failover timeout 0").await, "ERR FAILOVER timeout must be greater than 0");
    assert_eq!(member.text("failover abort").await, "ERR No failover in progress.");
    assert!(member.text("replicaof 10.0.0.1 6379").await.contains("elect"));
    assert_eq!(member.text("slaveof NO ONE").await, "OK");
    member.group.role = Role::Follower;
    member.group.leader = None;
    let role = member.reply(Proto::Resp2, "role").await;
    assert_eq!(word(&role.elements().unwrap()[3]), "connect");
}

#[tokio::test]
async fn info_and_role_agree_on_the_role() {
    let mut member = TestMember::new().await;
    for (role, mode, reported, expected) in [
        (Role::Leader, "proxy", "replica", "master"),
        (Role::Leader, "redirect", "master", "master"),
        (Role::Follower, "proxy", "replica", "slave"),
        (Role::Follower, "proxy", "master", "master"),
        (Role::Learner, "redirect", "replica", "slave"),
        (Role::Learner, "redirect", "master", "slave"),
    ] {
        member.group.role = role;
        assert_eq!(member.text(&format!("config set follower-mode {mode} follower-role {reported}")).await, "OK");
        assert_eq!(word(&member.reply(Proto::Resp2, "role").await.elements().unwrap()[0]), expected);
        assert!(member.text("info replication").await.contains(&format!("\r\nrole:{expected}\r\n")));
    }
}

#[tokio::test]
async fn the_slow_log_is_listed_newest_first() {
    let member = TestMember::new().await;
    for (at, word) in [(1, "one"), (2, "two")] {
        member.shared.metrics.slowlog.push(at, 20_000, (&["set", word], 0), "1.2.3.4:5".to_owned(), "n".to_owned());
    }
    assert_eq!(member.reply(Proto::Resp2, "slowlog len").await, Reply::Int(2));
    let log = member.reply(Proto::Resp2, "slowlog get 1").await;
    let entry = log.elements().unwrap()[0].elements().unwrap();
    assert_eq!((entry.len(), number(&entry[0]), number(&entry[2])), (6, 1, 20_000));
    assert_eq!(words(&entry[3]), "set,two");
    assert_eq!(member.reply(Proto::Resp2, "slowlog get -1").await.elements().unwrap().len(), 2);
    assert_eq!(member.text("slowlog get -2").await, "ERR count should be greater than or equal to -1");
    assert_eq!(member.text("slowlog reset").await, "OK");
    assert_eq!(member.reply(Proto::Resp2, "slowlog len").await, Reply::Int(0));
}

#[tokio::test]
async fn spikes_are_shown_and_forgotten() {
    let member = TestMember::new().await;
    member.shared.metrics.latency.configure(10);
    member.shared.metrics.latency.record("command", 20, 5);
    member.shared.metrics.latency.record("command", 30, 6);
    assert_eq!(words_of_first(&member.reply(Proto::Resp2, "latency latest").await), ["command", "6", "30", "30"]);
    assert_eq!(member.reply(Proto::Resp2, "latency history COMMAND").await.elements().unwrap().len(), 2);
    assert!(member.text("latency graph command").await.contains("▁█"));
    assert_eq!(member.text("latency graph x").await, "ERR No samples available for event 'x'");
    assert!(
        member.text("latency doctor").await.contains("command: 2 spikes")
            || member.text("latency doctor").await.contains("off")
    );
    assert_eq!(member.reply(Proto::Resp2, "latency reset nosuch").await, Reply::Int(0));
    assert_eq!(member.reply(Proto::Resp2, "latency reset").await, Reply::Int(1));
}

fn words_of_first(reply: &Reply) -> Vec<String> {
    let show = |part: &Reply| match part {
        Reply::Int(n) => n.to_string(),
        text => word(text),
    };
    reply.elements().unwrap()[0].elements().unwrap().iter().map(show).collect()
}

#[tokio::test]
async fn memory_of_a_key() {
    let member = TestMember::new().await;
    member.write(&["set", "k", &"v".repeat(1000)]).await;
    let Reply::Int(bytes) = member.reply(Proto::Resp2, "memory usage k samples 5").await else { panic!() };
    assert!((1000..1500).contains(&bytes), "{bytes}");
    assert_eq!(member.reply(Proto::Resp2, "memory usage nosuch").await, Reply::Null);
    assert_eq!(member.text("memory usage k samples").await, "ERR syntax error");
    assert_eq!(member.text("memory usage k samples -1").await, "ERR syntax error");
    let stats = member.reply(Proto::Resp3, "memory stats").await;
    assert_eq!(number(field(&stats, "keys.count")), 1);
    assert!(member.text("memory doctor").await.contains("Resident memory"));
}

#[tokio::test]
async fn debug_needs_its_setting() {
    let member = TestMember::new().await;
    member.write(&["set", "a", "1"]).await;
    member.write(&["hset", "h", "f", "1", "g", "2"]).await;
    assert_eq!(member.text("debug sleep 0.01").await, "OK");
    assert_eq!(member.text("debug set-active-expire 0").await, "OK");
    assert!(!member.shared.active_expire.load(std::sync::atomic::Ordering::Relaxed));
    assert!(member.text("debug object a").await.contains("encoding:int"), "{}", member.text("debug object a").await);
    assert_eq!(member.text("debug object nosuch").await, "ERR no such key");
    assert!(member.text("debug listpack h").await.starts_with("Listpack"));
    assert!(member.text("debug segfault").await.starts_with("ERR unknown subcommand or wrong number of arguments"));
    assert_eq!(member.text("debug error ERR\u{a0}x").await, "ERR\u{a0}x");
    assert!(member.text("debug protocol nosuch").await.starts_with("ERR Wrong protocol type name"));

    let before = member.text("debug digest").await;
    let other = TestMember::new().await;
    other.write(&["hset", "h", "g", "2", "f", "1"]).await;
    other.write(&["set", "a", "1"]).await;
    assert_eq!(other.text("debug digest").await, before, "order does not count");
    other.write(&["set", "a", "2"]).await;
    assert_ne!(other.text("debug digest").await, before);
    assert_eq!(before.len(), 40);
    assert_eq!(member.reply(Proto::Resp2, "debug digest-value a nosuch").await.elements().unwrap().len(), 2);

    let member = TestMember::with(&[]).await;
    assert!(member.text("debug digest").await.starts_with("ERR DEBUG command not allowed."));
    let member = TestMember::with(&[("enable-debug-command", "local")]).await;
    assert_eq!(member.text("debug log hello").await, "OK");
}

#[tokio::test]
async fn debug_protocol_replies_as_redis_does() {
    let member = TestMember::new().await;
    for (kind, two, three) in [
        ("string", "$11\r\nHello World\r\n", "$11\r\nHello World\r\n"),
        ("double", "$5\r\n3.141\r\n", ",3.141\r\n"),
        ("bignum", "$37\r\n1234567999999999999999999999999999999\r\n", "(1234567999999999999999999999999999999\r\n"),
        ("null", "$-1\r\n", "_\r\n"),
        ("set", "*3\r\n:0\r\n:1\r\n:2\r\n", "~3\r\n:0\r\n:1\r\n:2\r\n"),
        ("map", "*6\r\n:0\r\n:0\r\n:1\r\n:1\r\n:2\r\n:0\r\n", "%3\r\n:0\r\n#f\r\n:1\r\n#t\r\n:2\r\n#f\r\n"),
        ("verbatim", "$25\r\nThis is a verbatim\nstring\r\n", "=29\r\ntxt:This is a verbatim\nstring\r\n"),
        ("true", ":1\r\n", "#t\r\n"),
        (
            "push",
            "-ERR RESP2 is not supported by this command\r\n",
            ">2\r\n$16\r\nserver-cpu-usage\r\n:42\r\n$40\r\nSome real reply following the push reply\r\n",
        ),
        (
            "attrib",
            "$39\r\nSome real reply following the attribute\r\n",
            "|1\r\n$14\r\nkey-popularity\r\n*2\r\n$7\r\nkey:123\r\n:90\r\n$39\r\nSome real reply following the attribute\r\n",
        ),
    ] {
        let line = ["debug", "protocol", kind];
        assert_eq!(member.bytes(Proto::Resp2, &line).await, two, "{kind}");
        assert_eq!(member.bytes(Proto::Resp3, &line).await, three, "{kind}");
    }
}

#[tokio::test]
async fn a_cluster_is_shown_only_where_clients_are_redirected() {
    let mut member = TestMember::new().await;
    assert!(member.text("info cluster").await.contains("cluster_enabled:0"));
    for sub in ["info", "slots", "nodes", "myid", "keyslot a", "help", "shards"] {
        let error = member.text(&format!("cluster {sub}")).await;
        assert_eq!(error, "ERR This instance has cluster support disabled", "{sub}");
    }
    // The setting can change at run time.
    assert_eq!(member.text("config set follower-mode redirect").await, "OK");
    assert!(member.text("info cluster").await.contains("cluster_enabled:1"));
    assert!(member.text("info server").await.contains("redis_mode:cluster"));
    member.write(&["mset", "{t}a", "1", "{t}b", "2"]).await;
    assert!(member.text("cluster info").await.starts_with("cluster_state:ok\r\n"));
    let id = member.text("cluster myid").await;
    assert_eq!(id.len(), 40);
    let slots = member.reply(Proto::Resp2, "cluster slots").await;
    let range = slots.elements().unwrap()[0].elements().unwrap();
    // The learner has not reported that it has the data.
    assert_eq!((number(&range[0]), number(&range[1]), range.len()), (0, 16_383, 4));
    let leader = range[2].elements().unwrap();
    assert_eq!((word(&leader[0]), number(&leader[1]), word(&leader[2])), ("127.0.0.1".to_owned(), 7001, id.clone()));
    let nodes = member.text("cluster nodes").await;
    assert!(
        nodes.starts_with(&format!("{id} 127.0.0.1:7001@17001 myself,master - 0 0 3 connected 0-16383\n")),
        "{nodes}"
    );
    assert_eq!(nodes.lines().count(), 3);
    let shards = member.reply(Proto::Resp3, "cluster shards").await;
    assert_eq!(word(field(&field(&shards.elements().unwrap()[0], "nodes").elements().unwrap()[1], "role")), "replica");
    assert_eq!(member.reply(Proto::Resp2, "cluster keyslot {t}x").await, Reply::Int(15_891));
    assert_eq!(member.reply(Proto::Resp2, "cluster countkeysinslot 15891").await, Reply::Int(2));
    assert_eq!(member.reply(Proto::Resp2, "cluster getkeysinslot 15891 1").await.elements().unwrap().len(), 1);
    assert_eq!(member.text("cluster countkeysinslot 16384").await, "ERR Invalid slot");
    assert_eq!(member.text("cluster getkeysinslot 1 -1").await, "ERR Invalid number of keys");
    member.group.leader = None;
    member.group.members[1].healthy = Some(false);
    let slots = member.reply(Proto::Resp2, "cluster slots").await;
    assert_eq!(slots.elements().unwrap()[0].elements().unwrap().len(), 3, "an owner, and no dead member");
    assert!(member.text("cluster nodes").await.contains(" slave,fail "));
    let replicas = member.reply(Proto::Resp2, &format!("cluster replicas {id}")).await;
    assert_eq!(replicas.elements().unwrap().len(), 2);
    assert_eq!(member.text("cluster replicas x").await, "ERR Unknown node x");
    assert!(member.text("cluster info").await.starts_with("cluster_state:fail\r\n"));
}

#[tokio::test]
async fn acl_commands_show_the_rules_that_are_checked() {
    let member = TestMember::new().await;
    assert_eq!(member.text("acl dryrun default get k").await, "OK");
    assert!(words(&member.reply(Proto::Resp2, "acl list").await).ends_with("+@all"));
    let user = member.shared.users.get(DEFAULT.as_bytes()).unwrap();
    user.set_rules(Rules { denied_commands: ["get", "config|set"].map(str::to_owned).into() });
    for (line, reply) in [
        ("acl dryrun default set k v", "OK"),
        ("acl dryrun default get k", "User default has no permissions to run the 'get' command"),
        ("acl dryrun default config set a b", "User default has no permissions to run the 'config|set' command"),
        ("acl dryrun default get", "ERR wrong number of arguments for 'get' command"),
        ("acl dryrun default nosuch", "ERR Command 'nosuch' not found"),
        ("acl dryrun eve get k", "ERR User 'eve' not found"),
    ] {
        assert_eq!(member.text(line).await, reply, "{line}");
    }
    assert!(words(&member.reply(Proto::Resp2, "acl list").await).ends_with("+@all_-config|set_-get"));
    let user = member.reply(Proto::Resp3, "acl getuser default").await;
    assert_eq!(word(field(&user, "commands")), "+@all -config|set -get");
}

#[tokio::test]
async fn there_is_one_user_and_its_password_is_not_shown() {
    let member = TestMember::new().await;
    assert_eq!(member.text("acl whoami").await, "default");
    assert!(words(&member.reply(Proto::Resp2, "acl list").await).contains("on_nopass"));
    assert_eq!(member.text("config set requirepass s3cret").await, "OK");
    let list = words(&member.reply(Proto::Resp2, "acl list").await);
    assert!(!list.contains("nopass") && !list.contains("s3cret"), "{list}");
    assert_eq!(member.reply(Proto::Resp2, "acl getuser nosuch").await, Reply::Null);
    assert_eq!(word(field(&member.reply(Proto::Resp3, "acl getuser default").await, "keys")), "~*");
    assert_eq!(member.reply(Proto::Resp2, "acl cat").await.elements().unwrap().len(), 24);
    assert!(words(&member.reply(Proto::Resp2, "acl cat transaction").await).contains("exec"));
    assert_eq!(member.text("acl cat nosuch").await, "ERR Unknown category 'nosuch'");
    assert_eq!(member.text("acl genpass").await.len(), 64);
    assert_eq!(member.text("acl genpass 5").await.len(), 2);
    assert!(member.text("acl genpass 5000").await.starts_with("ERR ACL GENPASS"));
}

#[tokio::test]
async fn every_help_has_the_format_of_redis() {
    let member = TestMember::new().await;
    for container in ["acl", "command", "config", "debug", "latency", "memory", "slowlog"] {
        let help = member.reply(Proto::Resp2, &format!("{container} help")).await;
        let lines: Vec<String> = help.elements().unwrap().iter().map(word).collect();
        let name = container.to_uppercase();
        assert_eq!(lines[0], format!("{name} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"));
        assert_eq!(lines[lines.len() - 2], "HELP");
    }
}

#[tokio::test]
async fn time_and_lolwut() {
    let member = TestMember::new().await;
    assert_eq!(&member.bytes(Proto::Resp2, &["TIME"]).await[..], b"*2\r\n$10\r\n1700000000\r\n$6\r\n123456\r\n");
    let art = member.text("lolwut version 5 20 3").await;
    assert!(art.ends_with(&format!("(Redis ver. {REDIS_VERSION})\n")), "{art}");
    assert_eq!(art.lines().filter(|l| l.contains('│')).count(), 3);
    assert_eq!(member.text("lolwut version x").await, "ERR value is not an integer or out of range");
}
