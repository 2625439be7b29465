//! A small tenant runs every command with huge arguments, beside a neighbour, on a member with little memory.
//!
//! Each case repeats its calls until the member stops growing. So a command that escapes both accounts goes on until
//! the growth exceeds their limits. `QUORATE_TEST_CASE` selects the cases whose name contains it.

mod calls;

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use quorate_frontend::dispatch::Entry;
use quorate_frontend::server::catalog;
use quorate_keyspace::spec::{Group, flag};
use quorate_testkit::cli::run;
use quorate_testkit::replies::ok;
use quorate_testkit::resp::{decode, encode_into};
use quorate_testkit::tenants::{create, listed, log_in};
use quorate_testkit::{Cluster, ClusterOptions, Conn, Member, Value, wait_for};

use self::calls::{Call, Context, LONG, Shape, Words, seed};
use crate::BINARY;

const QUOTA: u64 = 4 << 20;
const LOCAL_LIMIT: u64 = 12 << 20;
const BOTH_LIMITS: u64 = QUOTA + LOCAL_LIMIT;
/// The calls between two looks at the member's memory.
const BATCH: u64 = 12;
/// The member still grows if a batch adds this much.
const GROWTH: u64 = 3 * LONG as u64;
/// The next case gets a new tenant if one leaves this much behind.
const LEFTOVER: u64 = 3 << 19;
/// A command must have succeeded after this many batches. Some need a certain option.
const ATTEMPTS: u64 = 10;
const END: &str = "end-of-call";

/// The commands whose syntax does not say how to run them. For `%` and `$`, see [`Call`].
const TEMPLATES: &[(&str, &str)] = &[
    ("multi", "MULTI; SET $ $; DISCARD"),
    ("discard", "MULTI; SET $ $; DISCARD"),
    ("exec", "WATCH $; MULTI; SET $ $; EXEC"),
    ("auth", "AUTH default $"),
    ("acl|dryrun", "ACL DRYRUN default GET $"),
    ("changes", "CONFIG SET change-log yes; SET $ $; CHANGES $ 1"),
    ("client|caching", "CLIENT TRACKING ON OPTIN; CLIENT CACHING YES; GET $"),
    ("client|idempotency-key", "CLIENT IDEMPOTENCY-KEY %; EVAL 'return string.rep(1, 60000)' 0"),
    ("client|reply", "CLIENT REPLY OFF; ECHO $; CLIENT REPLY ON"),
    ("config|set", "CONFIG SET slowlog-max-len %"),
    ("debug", "DEBUG SLEEP 0"),
    ("commandlog|get", "COMMANDLOG GET -1 slow"),
    ("commandlog|len", "COMMANDLOG LEN slow"),
    ("commandlog|reset", "COMMANDLOG RESET slow"),
    ("clusterscan", "CLUSTERSCAN 0 MATCH $"),
    ("cluster|slot-stats", "CLUSTER SLOT-STATS SLOTSRANGE 0 16383"),
    ("json.numincrby", "JSON.SET k . 1; JSON.NUMINCRBY k . %"),
    ("json.nummultby", "JSON.SET k . 1; JSON.NUMMULTBY k . %"),
    ("json.numpowby", "JSON.SET k . 1; JSON.NUMPOWBY k . %"),
    ("json.toggle", "JSON.SET k . true; JSON.TOGGLE k ."),
    ("json.strappend", r#"JSON.SET k . '""' NX; JSON.STRAPPEND k '"$"'"#),
    ("ft.create", "FT.CREATE i% STOPWORDS 1 $ SCHEMA f TAG"),
    ("ft._createifnx", "FT._CREATEIFNX i% STOPWORDS 1 $ SCHEMA f TAG"),
    ("ft.alter", "FT._CREATEIFNX i SCHEMA f TAG; FT.ALTER i SCHEMA ADD f% TEXT; HSET % f% $"),
    ("ft._alterifnx", "FT._CREATEIFNX i SCHEMA f TAG; FT._ALTERIFNX i SCHEMA ADD f% TAG; HSET % f% $"),
    ("ft.config|set", "FT.CONFIG SET DEFAULT_DIALECT 1"),
    (
        "ft.hybrid",
        "FT._CREATEIFNX h SCHEMA t TEXT v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2; HSET k t word v aaaa long $; \
         FT.HYBRID h SEARCH word VSIM @v aaaa LOAD 1 @long",
    ),
    ("ft.profile", "FT._CREATEIFNX i SCHEMA f TAG; HSET k long $; FT.PROFILE i SEARCH QUERY *"),
    (
        "eventstream|create",
        "EVENTSTREAM CREATE events VALUES; SETRANGE k 60000 x; SETRANGE k % x; PERSIST k; EXPIRE k 99",
    ),
    ("replconf", "REPLCONF capa $"),
];

/// The commands that cannot succeed here, with the start of the error that their handlers return.
const REFUSALS: &[(&str, &str)] = &[
    ("acl|load acl|save config|rewrite debug memory|purge migrate shutdown", "NOPERM"),
    ("script|kill function|kill", "NOTBUSY"),
    ("cluster|replicas cluster|slaves", "ERR Unknown node"),
    ("changes", "TRIMMED"),
    ("site|compare site|hello site|join site|merge site|publish site|time site|touch", "ERR the token is wrong"),
    ("bf.loadchunk", "ERR received bad data"),
    ("ft.cursor|del ft.cursor|read", "Cursor not found"),
    ("waitsites", "ERR the tenant is not a site"),
    ("failover", "ERR no other voter"),
    ("latency|graph", "ERR No samples"),
];

/// The commands whose reply is a stream of bytes.
const STREAMS: [&str; 2] = ["sync", "psync"];

/// Calls that are repeated.
struct Case {
    name: String,
    /// The command that must succeed. Without a template, its syntax yields the calls.
    entry: Option<&'static Entry>,
    template: Option<String>,
    /// Otherwise each call has a connection that stays open, and never reads.
    reads: bool,
}

fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    for entry in catalog().entries().iter().filter(|entry| entry.subcommands.is_empty()) {
        let name = entry.full_name.as_str();
        let template = TEMPLATES.iter().find(|(known, _)| *known == name).map(|(_, lines)| (*lines).to_owned());
        if entry.has(flag::BLOCKING) && template.is_none() {
            cases.push(Case { name: format!("{name}, waiting"), entry: Some(entry), template: None, reads: false });
        }
        cases.push(Case { name: name.to_owned(), entry: Some(entry), template, reads: !STREAMS.contains(&name) });
    }
    let write = "redis.call('set', KEYS[1], string.rep('x', 1e6))";
    let create_keys = "if redis.call('dbsize') == 0 then for i = 1, 2000 do redis.call('set', i, 1) end end";
    let slow_log = "CONFIG SET slowlog-max-len 1000000; CONFIG SET slowlog-log-slower-than 0";
    let slow_command = format!("; MGET{}", format!(" {}", "x".repeat(128)).repeat(31));
    let two_documents = "FT._CREATEIFNX i SCHEMA f TAG; HSET a long $; HSET b long $";
    let combinations = [
        ("a script that deletes first", true, format!("EVAL \"redis.call('del', 'none') {write}\" 1 %")),
        ("a script with allow-oom", true, format!("EVAL \"#!lua flags=allow-oom\\n{write}\" 1 %")),
        ("renaming to long names", true, format!("EVAL \"{create_keys}\" 0; RENAME % $")),
        ("inverting a sparse string", true, "SETBIT a 2000000000 1; BITOP NOT % a".to_owned()),
        ("a value above both limits", true, format!("SET k {}", "$".repeat(BOTH_LIMITS as usize / LONG))),
        ("a long slow log", true, slow_log.to_owned() + &slow_command.repeat(10)),
        ("tracking long names", true, "CLIENT TRACKING ON; GET $".to_owned()),
        ("open cursors", true, format!("{two_documents}; FT.AGGREGATE i * LOAD * WITHCURSOR COUNT 1")),
        ("open transactions", false, format!("CLIENT NO-EVICT ON; MULTI{}", "; SET $ $".repeat(4))),
        ("unread replies", false, format!("SET k ${}", "; GET k".repeat(200))),
        ("unread messages", false, format!("{}SUBSCRIBE c", "PUBLISH c $; ".repeat(8))),
        ("unread monitors", false, format!("{}MONITOR", "ECHO $; ".repeat(8))),
    ];
    for (name, reads, template) in combinations {
        cases.push(Case { name: name.to_owned(), entry: None, template: Some(template), reads });
    }
    let wanted = std::env::var("QUORATE_TEST_CASE").unwrap_or_default();
    cases.retain(|case| case.name.contains(&wanted));
    cases
}

impl Case {
    fn call(&self, number: u64, payload: &[u8], port: u16) -> Vec<Words> {
        let Some(entry) = self.entry.filter(|_| self.template.is_none()) else {
            return Call::new(number, Shape::LongStrings).of_template(self.template.as_deref().expect("a template"));
        };
        let shapes = [Shape::LongStrings, Shape::ManyArguments, Shape::HugeNumbers];
        let shape = if self.reads { shapes[number as usize % shapes.len()] } else { Shape::Waiting };
        vec![Call::new(number, shape).of_syntax(&Context { entry, payload, port })]
    }

    /// Whether this error shows that a command has run as far as it can.
    fn expects(&self, error: &str) -> bool {
        let is_listed = |names: &str| names.split(' ').any(|name| name == self.name);
        match self.entry {
            Some(_) => REFUSALS.iter().any(|&(names, start)| is_listed(names) && error.starts_with(start)),
            None => !["unknown command", "syntax", "wrong number", "compiling"].iter().any(|text| error.contains(text)),
        }
    }
}

fn send(conn: &mut Conn, commands: &[Words]) -> io::Result<()> {
    let mut bytes = Vec::new();
    commands.iter().for_each(|words| encode_into(words, &mut bytes));
    conn.send_bytes(&bytes)
}

/// Runs commands, which may have any number of replies each.
fn exchange(conn: &mut Conn, commands: &[Words], replies: &mut Vec<Vec<u8>>) -> io::Result<()> {
    // The member may close the connection after it has sent an error.
    let _ = send(conn, commands).and_then(|()| conn.send(&["PING", END]));
    loop {
        match conn.read_raw()? {
            reply if reply.ends_with(format!("{END}\r\n").as_bytes()) => return Ok(()),
            reply => replies.push(reply),
        }
    }
}

/// The member, and the tenant `small` on it.
struct Stage<'a> {
    member: &'a Member,
    /// A client of `default`.
    operator: Conn,
    port: u16,
    cluster_port: u16,
    /// The member's memory when the tenant was new.
    base: u64,
}

impl Stage<'_> {
    /// The allocated bytes. `used_memory` leaves out as many as the tenant's local account states.
    fn used(&mut self) -> u64 {
        let local = listed(self.member, "small")["local_bytes"].as_u64().unwrap();
        local + self.operator.info("memory", "used_memory").parse::<u64>().unwrap()
    }

    fn growth(&mut self) -> u64 {
        self.used().saturating_sub(self.base)
    }

    fn create_tenant(&mut self) {
        create(self.member, &format!("small --maxmemory {QUOTA} --local-memory {LOCAL_LIMIT} --port {}", self.port));
        ok(&mut log_in(self.member, "small"), "ACL SETUSER default nopass");
        self.base = self.used();
        // The samples miss short peaks. The neighbour notices those that reach this cap.
        ok(&mut self.operator, &format!("CONFIG SET maxmemory {}", self.base + 2 * BOTH_LIMITS));
    }

    fn replace_tenant(&mut self) {
        ok(&mut self.operator, "CONFIG SET maxmemory 0");
        run(self.member, "tenant delete small --yes");
        self.create_tenant();
    }

    /// Returns whether that has freed nearly all that the tenant has caused.
    fn flush_tenant(&mut self) -> bool {
        let is_flushed = || {
            let reply = self.connect(Group::Generic).cmd("FLUSHALL").ok()?;
            (reply == Value::ok() && self.growth() < LEFTOVER).then_some(())
        };
        wait_for(Duration::from_secs(1), is_flushed).is_some()
    }

    /// If the tenant is at its limit, the member may close the connection at once.
    fn connect(&self, group: Group) -> Conn {
        let port = if group == Group::Cluster { self.cluster_port } else { self.port };
        let mut conn = Conn::open(SocketAddr::from(([127, 0, 0, 1], port))).unwrap();
        let _ = conn.cmd(if group == Group::Cluster { "AUTH small.default small" } else { "PING" });
        conn
    }

    /// Returns the replies. Replaces the connection if the member closes it.
    fn ask(&self, conn: &mut Conn, group: Group, commands: &[Words]) -> Result<Vec<Vec<u8>>, String> {
        let mut replies = Vec::new();
        match exchange(conn, commands, &mut replies).map_err(|error| error.kind()) {
            Ok(()) => {}
            Err(ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) => *conn = self.connect(group),
            Err(kind) => return Err(format!("no valid reply: {kind}")),
        }
        Ok(replies)
    }

    fn run(&mut self, case: &Case) -> Result<(), String> {
        let group = case.entry.map_or(Group::Server, |entry| entry.meta.group);
        let (mut conn, mut unread, mut highest) = (self.connect(group), Vec::new(), self.growth());
        // Nothing about a command without arguments can be huge, and some of them are slow.
        let is_bare = case.template.is_none() && case.entry.is_some_and(|entry| entry.meta.args.is_empty());
        let (size, mut has_run, mut last_error) = (if is_bare { 2 } else { BATCH }, !case.reads, None);
        for batch in 0.. {
            let mut payload = Vec::new();
            if case.template.is_none() {
                let seeded = self.ask(&mut conn, group, &Call::new(0, Shape::LongStrings).of_template(seed(group)))?;
                if let Some(Ok(Value::Bulk(dumped))) = seeded.last().map(|reply| decode(reply)) {
                    payload = dumped;
                }
            }
            for number in batch * size..(batch + 1) * size {
                let commands = case.call(number, &payload, self.port);
                if !case.reads {
                    let mut own = self.connect(group);
                    // The member may stop reading, too.
                    own.stream().set_write_timeout(Some(Duration::from_millis(100))).unwrap();
                    let _ = send(&mut own, &commands);
                    unread.push(own);
                    continue;
                }
                let replies = self.ask(&mut conn, group, &commands)?;
                let errors = replies.iter().filter_map(|reply| reply.strip_prefix(b"-"));
                let error = errors.map(String::from_utf8_lossy).find(|error| !case.expects(error));
                has_run |= error.is_none() && (!replies.is_empty() || case.entry.is_none());
                last_error = error.map(|error| format!("{:.200}", error.trim_end())).or(last_error);
            }
            let growth = self.growth();
            if growth > BOTH_LIMITS {
                return Err(format!("the member has grown by {} KB in {} calls", growth >> 10, (batch + 1) * size));
            }
            if growth < highest + GROWTH && (has_run || batch >= ATTEMPTS) {
                break;
            }
            highest = highest.max(growth);
        }
        if has_run { Ok(()) } else { Err(format!("no call has succeeded: {last_error:?}")) }
    }
}

/// Runs `work` while the neighbour writes. Returns its error, or else the first error of the neighbour.
fn beside(neighbour: &mut Conn, work: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
    std::thread::scope(|scope| {
        let (running, ended) = mpsc::channel::<()>();
        let writer = scope.spawn(move || {
            loop {
                let is_last = ended.recv_timeout(Duration::from_millis(5)) != Err(RecvTimeoutError::Timeout);
                match neighbour.cmd("SET key value") {
                    Ok(reply) if reply == Value::ok() && is_last => return Ok(()),
                    Ok(reply) if reply == Value::ok() => {}
                    reply => return Err(format!("the neighbour got {reply:?}")),
                }
            }
        });
        let outcome = work();
        drop(running);
        outcome.and(writer.join().unwrap())
    })
}

#[test]
fn no_command_takes_more_than_its_tenants_limits_or_fails_a_neighbour() {
    let small_caches = "--appendfsync no --log-cache-bytes 1mb --checkpoint-cache-bytes 1mb";
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).args(small_caches));
    let (port, cluster_port) = (cluster.ports.next_port(), cluster.ports.next_port());
    cluster.grow(&format!("--cluster-client-port {cluster_port}"));
    let member = &cluster.members[0];
    create(member, "neighbour");
    let mut neighbour = log_in(member, "neighbour");
    // The log's cache belongs to the member, so it should be full before the first measurement.
    for _ in 0..32 {
        assert_eq!(neighbour.call(&["SET", "key", &"x".repeat(LONG)]).unwrap(), Value::ok());
    }
    let mut stage = Stage { member, operator: member.conn(), port, cluster_port, base: 0 };
    stage.create_tenant();

    let (cases, mut failures) = (cases(), Vec::new());
    assert!(!cases.is_empty());
    for case in &cases {
        let outcome = beside(&mut neighbour, || stage.run(case));
        if let Err(why) = &outcome {
            eprintln!("{}: {why}", case.name);
            failures.push(case.name.as_str());
        }
        let changes_settings = case.template.as_ref().is_some_and(|template| template.contains("CONFIG SET"));
        if outcome.is_err() || changes_settings || !stage.flush_tenant() {
            stage.replace_tenant();
        }
    }
    assert!(failures.is_empty(), "these cases have failed: {failures:?}");
}
