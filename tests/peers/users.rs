//! Users as Redis writes them down. `QUORATE_TEST_REDIS_SERVER` selects other versions, and Valkey.

use std::fs;

use quorate_testkit::ports::PortBlock;
use quorate_testkit::{Cluster, ClusterOptions, Conn, RedisServer, Value};

use crate::pair::BINARY;

fn texts(conn: &mut Conn, line: &str) -> Vec<String> {
    conn.cmd(line).unwrap().items().iter().map(|item| item.as_text().unwrap()).collect()
}

#[test]
fn the_acl_file_of_redis_loads_with_rules_about_all_its_commands() {
    let dir = tempfile::tempdir().unwrap();
    let (file, mut ports) = (dir.path().join("users.acl"), PortBlock::take());
    fs::write(&file, "").unwrap();
    let server = RedisServer::start(&mut ports, &[("aclfile", file.to_str().unwrap())]);
    let mut genuine = Conn::open(server.addr).unwrap();
    let categories = texts(&mut genuine, "ACL CAT").into_iter().map(|name| format!("@{name}"));
    for (number, name) in categories.chain(texts(&mut genuine, "COMMAND LIST")).enumerate() {
        let line = format!("ACL SETUSER u{number} on >secret ~* +@all -{name} \"(%R~k &c +{name})\"");
        assert_eq!(genuine.cmd(&line).unwrap(), Value::ok(), "{line}");
    }
    // Only Valkey accepts these.
    let limited = ["ACL SETUSER some on ~* +@all db=2,1 \"(resetdbs +get)\"", "ACL SETUSER none resetdbs"];
    let has_databases = limited.iter().all(|line| genuine.cmd(line).unwrap() == Value::ok());
    assert_eq!(genuine.cmd("ACL SAVE").unwrap(), Value::ok());

    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1).args(&format!("--aclfile {}", file.display())));
    let mut ours = cluster.members[0].conn();
    assert_eq!(texts(&mut ours, "ACL USERS"), texts(&mut genuine, "ACL USERS"));
    if has_databases {
        let lines = |conn: &mut Conn| texts(conn, "ACL LIST").into_iter().filter(|line| line.contains("resetdbs"));
        assert_eq!(lines(&mut ours).collect::<Vec<_>>(), lines(&mut genuine).collect::<Vec<_>>());
        for call in
            ["GET k", "SELECT 1", "SELECT 3", "SWAPDB 1 3", "MOVE k 3", "FLUSHALL", "EVAL x 0", "WATCH k", "PING"]
        {
            let line = format!("ACL DRYRUN some {call}");
            let permits = |conn: &mut Conn| conn.cmd(&line).unwrap() == Value::ok();
            assert_eq!(permits(&mut ours), permits(&mut genuine), "{call}");
        }
    }
}
