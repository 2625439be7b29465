//! A group follows a real cluster that moves slots. Run these tests with Redis 8.8 and Valkey too, which move slots
//! atomically.

use quorate_testkit::ports::PortBlock;
use quorate_testkit::{Cluster, Conn, RedisServer, Value, wait_until};

use crate::links::{SOURCE, follow, group, quorate, run, wait_for_status};

/// The slot of the tag `{b}`.
const SLOT: u16 = 3300;

/// The nodes of a cluster, with a connection to each.
pub struct Source {
    pub nodes: Vec<RedisServer>,
    pub conns: Vec<Conn>,
    pub ids: Vec<String>,
    _ports: PortBlock,
}

impl Source {
    /// Starts a master for each range of slots, which may be empty.
    pub fn start(ranges: &[&str]) -> Self {
        let (mut ports, mut nodes, mut conns, mut ids) = (PortBlock::take(), Vec::new(), Vec::new(), Vec::new());
        let mut meetings = Vec::new();
        for (nth, slots) in ranges.iter().enumerate() {
            let bus = ports.next_port().to_string();
            let cluster = [("cluster-enabled", "yes"), ("cluster-port", &bus), ("cluster-node-timeout", "3000")];
            let node = RedisServer::start(&mut ports, &[&SOURCE[..], &cluster].concat());
            let mut conn = node.conn();
            run(&mut conn, &[&format!("CLUSTER SET-CONFIG-EPOCH {}", nth + 1)]);
            if !slots.is_empty() {
                run(&mut conn, &[&format!("CLUSTER ADDSLOTSRANGE {slots}")]);
            }
            run(&mut conn, &meetings.iter().map(String::as_str).collect::<Vec<_>>());
            meetings.push(format!("CLUSTER MEET 127.0.0.1 {} {bus}", node.addr.port()));
            ids.push(conn.cmd("CLUSTER MYID").unwrap().as_text().unwrap());
            nodes.push(node);
            conns.push(conn);
        }
        for conn in &mut conns {
            wait_until("the cluster is up", || {
                let known = conn.cmd("CLUSTER NODES").unwrap().as_text()?;
                let is_up = conn.cmd("CLUSTER INFO").unwrap().as_text()?.contains("state:ok");
                (is_up && ids.iter().all(|id| known.contains(id))).then_some(())
            });
        }
        Self { nodes, conns, ids, _ports: ports }
    }

    /// Starts a cluster with 100 keys in [`SLOT`] on the first node.
    fn with_keys(ranges: &[&str]) -> Self {
        let mut source = Self::start(ranges);
        (0..100).for_each(|n| run(&mut source.conns[0], &[&format!("RPUSH {{b}}{n} x")]));
        source
    }

    fn url(&self) -> String {
        format!("redis://{}", self.nodes[0].addr)
    }

    fn run_everywhere(&mut self, line: &str) {
        self.conns.iter_mut().for_each(|conn| run(conn, &[line]));
    }

    /// Opens the migration of [`SLOT`] from the first node to the second.
    fn open_migration(&mut self) {
        run(&mut self.conns[1], &[&format!("CLUSTER SETSLOT {SLOT} IMPORTING {}", self.ids[0])]);
        run(&mut self.conns[0], &[&format!("CLUSTER SETSLOT {SLOT} MIGRATING {}", self.ids[1])]);
    }

    fn migrate(&mut self, count: usize, option: &str) {
        let keys: Vec<_> = (0..count).map(|n| format!("{{b}}{n}")).collect();
        let port = self.nodes[1].addr.port();
        run(&mut self.conns[0], &[&format!("MIGRATE 127.0.0.1 {port} \"\" 0 60000 {option} KEYS {}", keys.join(" "))]);
    }

    /// Moves slots from the first node to the second, atomically if the servers can.
    fn move_slots(&mut self, range: &str) {
        let of_valkey = format!("CLUSTER MIGRATESLOTS SLOTSRANGE {range} NODE {}", self.ids[1]);
        let of_redis = format!("CLUSTER MIGRATION IMPORT {range}");
        if self.conns[0].cmd(&of_valkey).unwrap().error().is_some()
            && self.conns[1].cmd(&of_redis).unwrap().error().is_some()
        {
            self.open_migration();
            self.migrate(100, "REPLACE");
            self.claim(range);
        }
        wait_until("the slots have moved", || {
            let reply = self.conns[0].cmd("EXISTS {b}0").unwrap();
            reply.error()?.starts_with("MOVED").then_some(())
        });
    }

    /// Gives slots to the second node, whose epoch is higher than that of the first.
    fn claim(&mut self, range: &str) {
        let [remove, add] = ["DEL", "ADD"].map(|verb| format!("CLUSTER {verb}SLOTSRANGE {range}"));
        run(&mut self.conns[1], &["MULTI", &remove, &add, "EXEC"]);
    }
}

fn keys(group: &Cluster) -> i64 {
    group.members[0].conn().cmd("DBSIZE").unwrap().as_int().unwrap_or(-1)
}

fn wait_for_keys(group: &Cluster, count: i64) {
    wait_until(&format!("the group has {count} keys"), || (keys(group) == count).then_some(()));
}

#[test]
fn the_keys_of_an_open_migration_to_a_master_without_slots_are_promoted() {
    let (mut source, group) = (Source::with_keys(&["0 16383", "", ""]), group(1, ""));
    // With a replica, Valkey lets CLUSTER SETSLOT wait for acknowledgements.
    run(&mut source.conns[2], &[&format!("CLUSTER REPLICATE {}", source.ids[0])]);
    wait_until("the master knows its replica", || {
        let replicas = source.conns[0].cmd(&format!("CLUSTER REPLICAS {}", source.ids[0])).unwrap().items();
        (replicas.len() == 1 && source.conns[2].info("replication", "master_link_status") == "up").then_some(())
    });
    run(&mut source.conns[0], &["SET a 1"]);
    follow(&group, &source.url());
    run(&mut source.conns[0], &["DEL a"]);
    wait_for_keys(&group, 100);
    assert_eq!(group.members[0].output().matches("loads all data").count(), 1, "a deletion is no move");

    source.open_migration();
    source.migrate(60, "");
    run(&mut source.conns[1], &["ASKING", "SET {b}new 1"]);
    wait_until("the group has the target's keys", || {
        let count = keys(&group);
        assert!(count >= 100, "the copy has only {count} keys");
        (count == 101).then_some(())
    });
    wait_for_status(&group, "following");
    let said = quorate(&group, "follow verify").unwrap();
    assert!(said.contains("101 keys: 0 differ"), "{said}");
    quorate(&group, "follow promote").unwrap();
    assert_eq!(keys(&group), 101);
    run(&mut source.conns[1], &["ASKING"]);
    assert!(source.conns[1].cmd("SET {b}late 1").unwrap().error().unwrap().starts_with("NOREPLICAS"));
}

/// Follows a cluster, and moves slots while the link cannot copy again.
fn move_during_an_outage(ranges: &[&str], moved: &str) -> (Source, Cluster) {
    let (mut source, group) = (Source::with_keys(ranges), group(1, ""));
    follow(&group, &source.url());
    source.run_everywhere("ACL SETUSER default -psync");
    source.move_slots(moved);
    wait_until("the link has noticed", || {
        (!quorate(&group, "follow status").unwrap_or_else(|said| said).contains("following")).then_some(())
    });
    assert_eq!(keys(&group), 100);
    (source, group)
}

#[test]
fn cancel_keeps_the_keys_of_slots_that_have_moved() {
    let (_source, group) = move_during_an_outage(&["0 16383", ""], "3000 4000");
    quorate(&group, "follow cancel").unwrap();
    assert_eq!(keys(&group), 100);
}

fn copies_again(ranges: &[&str], moved: &str) {
    let (mut source, group) = move_during_an_outage(ranges, moved);
    run(&mut source.conns[1], &["SET {b}new 1"]);
    source.run_everywhere("ACL SETUSER default +psync");
    wait_for_keys(&group, 101);
    assert_eq!(group.members[0].conn().cmd("LLEN {b}0").unwrap(), Value::Int(1));
}

#[test]
fn the_link_copies_again_after_a_move_between_two_shards() {
    copies_again(&["0 8000", "8001 16383"], "3000 4000");
}

#[test]
fn the_link_copies_again_after_all_slots_have_moved_to_a_new_master() {
    copies_again(&["0 16383", ""], "0 16383");
}

#[test]
fn a_key_on_two_masters_delays_the_full_copy() {
    let (mut source, groups) = (Source::with_keys(&["0 8000", "8001 16383"]), [group(1, ""), group(1, "")]);
    wait_until("it has four shards", || quorate(&groups[1], "tenant set default --shards 4").ok());
    // Snapshots before and after a move look the same.
    source.open_migration();
    source.migrate(60, "COPY");
    for group in &groups {
        quorate(group, &format!("follow start {}", source.url())).unwrap();
    }
    for group in &groups {
        wait_until("the copy fails", || {
            quorate(group, "follow status").unwrap().contains("occurs twice").then_some(())
        });
    }
    source.migrate(100, "REPLACE");
    source.claim(&format!("{SLOT} {SLOT}"));
    groups.iter().for_each(|group| wait_for_keys(group, 100));
}

#[test]
fn a_link_that_may_not_list_the_nodes_is_not_promoted_after_a_migration() {
    let (mut source, [early, late]) = (Source::with_keys(&["0 16383", ""]), [group(1, ""), group(1, "")]);
    source.run_everywhere(
        "ACL SETUSER ann on >pw +psync +replconf +info +cluster|slots +@read +select ~* +config +persist",
    );
    let start = format!("follow start redis://ann:pw@{}", source.nodes[0].addr);
    assert!(quorate(&early, &start).unwrap().contains("+cluster|nodes"));
    wait_for_status(&early, "following");
    quorate(&early, "follow verify").unwrap();

    source.open_migration();
    source.migrate(60, "");
    wait_for_status(&early, "+cluster|nodes");
    assert_eq!(keys(&early), 100);
    quorate(&late, &start).unwrap();
    wait_for_status(&late, "following");
    for line in ["follow verify", "follow promote"] {
        assert!(quorate(&late, line).unwrap_err().contains("+cluster|nodes"));
    }
    source.run_everywhere("ACL SETUSER ann +cluster|nodes");
    wait_for_keys(&late, 100);
}

#[test]
fn a_scan_follows_a_migration_and_promote_repairs_what_it_has_missed() {
    let (mut source, group) = (Source::with_keys(&["0 16000", "16001 16383"]), group(1, ""));
    source.run_everywhere("CONFIG SET notify-keyspace-events KA");
    source.run_everywhere("ACL SETUSER mover on >pw ~* &* +@all -config -psync");
    follow(&group, &format!("--scan redis://mover:pw@{}", source.nodes[0].addr));
    source.open_migration();
    source.migrate(50, "");
    run(&mut source.conns[1], &["ASKING", "SET {b}new 1"]);
    wait_for_keys(&group, 101);
    source.move_slots("3300 3300");
    run(&mut source.conns[1], &["DEL {b}98 {b}99"]);
    wait_for_keys(&group, 99);
    wait_until("the link has the new slots", || quorate(&group, "follow verify").ok());
    wait_for_status(&group, "following");
    run(
        &mut source.conns[1],
        &[
            "MULTI",
            "CONFIG SET notify-keyspace-events K",
            "DEL {b}0",
            "RPUSH {b}1 y",
            "MSET {b}x 1 {b}y 1",
            "CONFIG SET notify-keyspace-events KA",
            "EXEC",
        ],
    );
    let said = quorate(&group, "follow promote --writers-stopped").unwrap();
    assert!(said.contains("repaired 4.") && keys(&group) == 100, "{said}");
}
