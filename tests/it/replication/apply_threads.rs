//! Apply threads: they change no result, they start under load, and an operator sees how busy they are.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use quorate_testkit::cli::run;
use quorate_testkit::figures::metric;
use quorate_testkit::load::Load;
use quorate_testkit::replies::ok;
use quorate_testkit::resp::encode;
use quorate_testkit::tenants::{create, log_in, reshard};
use quorate_testkit::threads::StopOnDrop;
use quorate_testkit::{Cluster, ClusterOptions, Conn, Member, Value, wait_until};

use crate::BINARY;

const ADVICE: &str = "one thread limits the writes of tenant busy";
/// A write that takes its replicas some tens of milliseconds.
const LONG_WRITE: [&str; 4] = ["EVAL", "for i = 1, 2e6 do end return redis.call('incr', KEYS[1])", "1", "count"];

fn busy_seconds(member: &Member, kind: &str) -> f64 {
    metric(member, &format!("quorate_thread_busy_seconds_total{{kind=\"{kind}\"}}"))
}

/// Runs `work` while each connection repeats a command in pipelines of this length.
fn beside_writers(conns: Vec<Conn>, command: &[&str], pipeline: usize, work: impl FnOnce()) {
    let is_over = AtomicBool::new(false);
    let requests = encode(command).repeat(pipeline);
    let write = |mut conn: Conn| {
        while !is_over.load(Relaxed) {
            conn.send_bytes(&requests).unwrap();
            (0..pipeline).for_each(|_| assert_eq!(conn.read().unwrap().error(), None));
        }
    };

    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&is_over);
        for conn in conns {
            scope.spawn(move || write(conn));
        }
        work();
    });
}

#[test]
fn shards_keep_their_writes_while_the_threads_change_and_members_die() {
    let options = ClusterOptions::new(BINARY).args("--apply-threads 4 --apply-threads-always-active yes");
    let mut cluster = Cluster::start(options.args("--io-threads 3 --checkpoint-log-bytes 1mb"));
    reshard(&cluster.members[0], "default 4");
    let load = Load::start(24, &cluster.addrs());

    // With one thread, the shards often find it claimed.
    for (at, threads) in [(0, 1), (1, 0), (2, 64)] {
        for member in &cluster.members {
            ok(&mut member.conn(), &format!("CONFIG SET apply-threads {threads}"));
        }
        load.wait_progress(200);

        cluster.members[at].kill();
        load.wait_progress(100);
        cluster.members[at].start();
        cluster.members[at].wait_ready();
    }
    load.wait_progress(200);

    let books = load.stop();
    for member in &cluster.members {
        books.check(&mut member.conn());
        assert!(busy_seconds(member, "apply") > 0.0);
    }
    run(&cluster.members[0], "check");
}

#[test]
fn the_threads_start_under_load_if_there_are_any() {
    let settings = "--apply-threads 0 --apply-threads-always-active no --appendfsync no";
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1).args(settings));
    let member = &cluster.members[0];
    let apply_seconds = || metric(member, "quorate_raft_apply_seconds_sum");

    beside_writers(Vec::from_iter((0..4).map(|_| member.conn())), &["ZINCRBY", "scores", "1", "member"], 500, || {
        wait_until("the member has applied much", || (apply_seconds() > 0.5).then_some(()));
        assert_eq!(busy_seconds(member, "apply"), 0.0);

        ok(&mut member.conn(), "CONFIG SET apply-threads 2");
        wait_until("an apply thread works", || (busy_seconds(member, "apply") > 0.0).then_some(()));
    });

    assert_eq!(metric(member, "quorate_threads{kind=\"apply\"}"), 2.0);
    for kind in ["consensus", "io", "log"] {
        assert!(busy_seconds(member, kind) > 0.0, "{kind}");
    }
}

#[test]
fn a_long_write_on_the_only_thread_delays_no_other_tenant() {
    let settings = "--apply-threads 1 --apply-threads-always-active yes";
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1).args(settings));
    let member = &cluster.members[0];
    create(member, "busy");
    let mut neighbour = member.conn();
    let mut busy = log_in(member, "busy");

    busy.send(&["EVAL", "redis.call('set', KEYS[1], 1) for i = 1, 5e7 do end return 1", "1", "key"]).unwrap();
    let mut writes = 0;
    let reply = std::thread::scope(|scope| {
        let reply = scope.spawn(|| busy.read().unwrap());
        while !reply.is_finished() {
            ok(&mut neighbour, "SET key value");
            writes += 1;
        }
        reply.join().unwrap()
    });

    assert_eq!(reply, Value::Int(1));
    assert!(writes >= 5, "only {writes} writes of the neighbour");
}

#[test]
fn status_advises_more_shards_while_one_thread_is_the_limit() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(2).args("--appendfsync no --write-timeout 60s"));
    let member = &cluster.members[0];
    create(member, "busy");
    assert!(!run(member, "status").contains(ADVICE));

    // A client's next script is committed while those of the others run.
    beside_writers(Vec::from_iter((0..6).map(|_| log_in(member, "busy"))), &LONG_WRITE, 1, || {
        for asked in &cluster.members {
            let with_advice = || Some(run(asked, "status")).filter(|said| said.contains(ADVICE));
            let status = wait_until("status has the advice", with_advice);
            assert!(status.contains("'quorate tenant set busy --shards N'"), "{status}");
        }
    });

    wait_until("the advice has gone", || (!run(member, "status").contains(ADVICE)).then_some(()));
}

#[test]
fn threads_follow_the_cores_that_the_process_may_use() {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let allowed = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:")).unwrap();
    let first_core = allowed.trim().split([',', '-']).next().unwrap();

    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).args("--apply-threads -1"));
    let member = &mut cluster.members[0];
    member.start_through(Path::new("taskset"), &["--cpu-list", first_core]);
    member.start();
    member.wait_ready();

    assert_eq!(metric(member, "quorate_usable_cores"), 1.0);
    let threads = |kind: &str| metric(member, &format!("quorate_threads{{kind=\"{kind}\"}}"));
    assert_eq!(["consensus", "io", "apply"].map(threads), [1.0, 1.0, 0.0]);
}
