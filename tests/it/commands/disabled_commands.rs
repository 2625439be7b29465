//! `rename-command NAME ""` disables a command for clients and for scripts.

use quorate_testkit::cli::{run, said};
use quorate_testkit::replies::{fails, has, ok};
use quorate_testkit::tenants::{create, log_in};
use quorate_testkit::{Cluster, ClusterOptions, Conn, Value, wait_until};

use crate::BINARY;
use crate::common::{quorate, three_members};

const FLUSH: &str = "EVAL \"return redis.call('FlushAll')\" 0";

fn is_unknown_to_scripts(conn: &mut Conn) -> bool {
    conn.cmd(FLUSH).unwrap().error().is_some_and(|error| error.contains("Unknown Redis command"))
}

#[test]
fn a_disabled_command_is_unknown_in_every_tenant_and_shard() {
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).members(1));
    let file = cluster.root().join("redis.conf");
    std::fs::write(&file, "rename-command FLUSHDB \"\"\nrename-command FLUSHALL ''\nrename-command HOTKEYS \"\"\n")
        .unwrap();
    let member = &mut cluster.members[0];
    member.command_mut().insert(1, file.display().to_string());
    member.command_mut().extend(["--rename-command", "keys", "", "--rename-command", "CONFIG", ""].map(str::to_owned));
    member.start();
    member.wait_ready();
    create(member, "shop");
    run(member, "tenant set shop --shards 2");
    for mut conn in [member.conn(), log_in(member, "shop")] {
        ok(&mut conn, "MSET a 1 b 2");
        for line in ["FLUSHALL", "flushdb ASYNC", "KEYS *", "CONFIG GET port"] {
            fails(&mut conn, line, "ERR unknown command");
        }
        ok(&mut conn, "MULTI");
        fails(&mut conn, "FLUSHALL", "ERR unknown command 'FLUSHALL'");
        fails(&mut conn, "EXEC", "EXECABORT");
        for keys in ["0", "1 a", "1 b", "2 a b"] {
            fails(&mut conn, &format!("EVAL \"return redis.call('flushall')\" {keys}"), "ERR Unknown Redis command");
            fails(
                &mut conn,
                &format!("EVAL_RO \"return redis.call('KEYS', '*')\" {keys}"),
                "ERR Unknown Redis command",
            );
        }
        has(&mut conn, "a", "1");
        assert_eq!(conn.cmd("COMMAND INFO flushall config|get").unwrap().items(), [Value::Null, Value::Null]);
        assert_eq!(conn.cmd("COMMAND LIST FILTERBY PATTERN flush*").unwrap().items(), []);
        ok(&mut conn, "ACL SETUSER ann +@all -flushall");
    }
}

#[test]
fn scripts_obey_the_list_of_the_leader_on_every_member() {
    let mut cluster = three_members();
    let strict = cluster.follower();
    let member = &mut cluster.members[strict];
    member.stop();
    member.command_mut().extend(["--rename-command", "FLUSHALL", ""].map(str::to_owned));
    member.start();
    cluster.wait_healthy();
    let mut conns: Vec<Conn> = cluster.members.iter().map(|member| member.conn()).collect();
    let other = (strict + 1) % 3;
    fails(&mut conns[strict], "FLUSHALL", "ERR unknown command");
    ok(&mut conns[other], "FLUSHALL");
    for (leader, is_disabled) in [(strict, true), (other, false)] {
        // A busy machine may elect another leader at any time.
        wait_until("scripts obey the leader on all members", || {
            if cluster.leader() != leader {
                cluster.transfer_leader(Some(leader));
            }
            let warns = cluster.members[strict].status()?["warnings"].to_string().contains("can still call flushall");
            (warns != is_disabled && conns.iter_mut().all(|conn| is_unknown_to_scripts(conn) == is_disabled))
                .then_some(())
        });
    }
}

#[test]
fn a_new_name_or_a_misspelled_command_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_str().unwrap();
    for (words, error) in [(["FLUSHAL", ""], "no command 'flushal'"), (["CONFIG", "hunter2"], "another name")] {
        let output = quorate(&[&["serve", "--check-config", "--dir", path, "--rename-command"][..], &words].concat());
        let said = said(&output);
        assert!(!output.status.success() && said.contains(error) && !said.contains("hunter2"), "{said}");
    }
}
