//! Links to sources that behave like hosted services. Run these tests with Redis 8.8 too, whose hash fields expire.

use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use quorate_testkit::ports::PortBlock;
use quorate_testkit::{RedisServer, wait_until};

use crate::links::{SOURCE, StopOnDrop, assert_same, follow, group, quorate, run};

/// A Redis like that of a hosted service, which keeps its data when it is killed.
pub fn hosted(ports: &mut PortBlock, events: &str) -> RedisServer {
    let disabled = ["PSYNC ", "SYNC ", "CONFIG "].map(|name| ("rename-command", name));
    RedisServer::start(
        ports,
        &[&disabled[..], &[("notify-keyspace-events", events), ("appendonly", "yes"), ("hz", "500")]].concat(),
    )
}

#[test]
fn neither_probes_nor_expiring_fields_count_as_writers() {
    let (mut ports, group, stop) = (PortBlock::take(), group(1, ""), AtomicBool::new(false));
    let redis = hosted(&mut ports, "KA");
    let fill = "for n = 1, 30000 do redis.call('hset', n % 3000, n, 1) \
        redis.pcall('hpexpire', n % 3000, 500 + n % 3000 * 10 + n % 701, 'FIELDS', 1, n) end";
    assert!(redis.conn().call(&["EVAL", fill, "0"]).unwrap().error().is_none());
    follow(&group, &format!("--scan {}", redis.addr));

    let mut prober = redis.conn();
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        // The link itself does this every 30 s.
        scope.spawn(|| {
            while !stop.load(SeqCst) {
                run(&mut prober, &["SET quorate-probe-1-0 1 PX 1"]);
                std::thread::sleep(std::time::Duration::from_millis(5));
            }
        });
        quorate(&group, "follow promote --writers-stopped").unwrap();
    });
}

#[test]
fn a_scan_does_not_touch_the_keys_of_its_source() {
    let (mut ports, group) = (PortBlock::take(), group(1, ""));
    let redis =
        RedisServer::start(&mut ports, &[("notify-keyspace-events", "KA"), ("maxmemory-policy", "allkeys-lfu")]);
    let mut conn = redis.conn();
    run(&mut conn, &["CONFIG SET lfu-decay-time 0", "SET cold 1"]);
    follow(&group, &format!("--scan {}", redis.addr));
    quorate(&group, "follow verify").unwrap();

    let is_untouched = conn.cmd("OBJECT FREQ cold").unwrap().as_int() == Some(5);
    assert_eq!(is_untouched, conn.cmd("CLIENT NO-TOUCH ON").unwrap().error().is_none());
}

#[test]
fn a_cluster_may_announce_addresses_that_its_certificate_lacks() {
    let (mut ports, group) = (PortBlock::take(), group(1, ""));
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let [cert, key] = [("crt", made.cert.pem()), ("key", made.signing_key.serialize_pem())].map(|(suffix, pem)| {
        let path = format!("{}/source.{suffix}", group.root().display());
        std::fs::write(&path, pem).map(|()| path).unwrap()
    });
    let [port, bus] = [(); 2].map(|()| ports.next_port().to_string());
    let tls = [("tls-port", &*port), ("tls-cert-file", &cert), ("tls-key-file", &key), ("tls-ca-cert-file", &cert)];
    let cluster = [("cluster-enabled", "yes"), ("cluster-port", &bus), ("cluster-announce-ip", "127.0.0.1")];
    let more = [SOURCE[0], ("tls-cluster", "yes"), ("tls-auth-clients", "no")];
    let redis = RedisServer::start(&mut ports, &[&tls[..], &cluster, &more].concat());
    run(&mut redis.conn(), &["CLUSTER ADDSLOTSRANGE 0 16383"]);
    wait_until("the cluster is up", || redis.conn().cmd("SET a 1").ok().filter(|reply| reply.error().is_none()));

    follow(&group, &format!("rediss://localhost:{port} --source-cacert {cert}"));
    quorate(&group, "follow promote").unwrap();
    assert_eq!(group.members[0].conn().cmd("GET a").unwrap().as_text().unwrap(), "1");
}

#[test]
fn a_fenced_source_never_waits_for_a_silent_replica() {
    let (mut ports, group) = (PortBlock::take(), group(1, ""));
    let (redis, announced) = (RedisServer::start(&mut ports, &SOURCE), ports.next_port());
    let _replica = redis.start_replica(&mut ports, &[("replica-announce-port", &announced.to_string())]);
    run(&mut redis.conn(), &["SET a 1", "WAIT 1 0"]);
    follow(&group, &redis.addr.to_string());

    let (silent, mut conn, mut asked) =
        (TcpListener::bind(("127.0.0.1", announced)).unwrap(), redis.conn(), Vec::new());
    silent.set_nonblocking(true).unwrap();
    std::thread::scope(|scope| {
        let promotion = scope.spawn(|| quorate(&group, "follow promote").unwrap());
        while !promotion.is_finished() {
            asked.extend(silent.accept().map(|(stream, _)| (stream, conn.cmd("SET a 1").unwrap().error().is_some())));
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
        assert!(promotion.join().unwrap().contains("keep it from becoming a master"));
    });
    // The link's regular look at its source may fall into that moment.
    assert!(asked.iter().filter(|(_, is_fenced)| *is_fenced).count() < 2);
    assert_same(redis.addr, group.members[0].client);
}
