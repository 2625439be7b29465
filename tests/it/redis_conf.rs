//! A member that starts from a redis.conf.

use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;

use quorate_testkit::{Cluster, ClusterOptions, Value};

use crate::BINARY;

#[test]
fn a_unix_socket_serves_clients_also_after_a_kill() {
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).members(1));
    let [file, socket] = ["redis.conf", "socket"].map(|name| cluster.root().join(name));
    std::fs::write(&file, format!("unixsocket {}\nunixsocketperm 770\ntimeout 5m\n", socket.display())).unwrap();
    let member = &mut cluster.members[0];
    member.command_mut().insert(1, file.display().to_string());
    for count in 1..=2 {
        member.start();
        member.wait_ready();
        assert_eq!(std::fs::metadata(&socket).unwrap().permissions().mode() & 0o777, 0o770);
        let (mut stream, mut replies) = (UnixStream::connect(&socket).unwrap(), String::new());
        stream.write_all(b"INCR n\r\nCLIENT INFO\r\nQUIT\r\n").unwrap();
        stream.read_to_string(&mut replies).unwrap();
        assert!(replies.starts_with(&format!(":{count}\r\n")) && replies.contains("flags=U"), "{replies}");
        assert_eq!(member.conn().cmd("CONFIG REWRITE").unwrap(), Value::ok());
        member.kill();
    }
    member.start();
    member.wait_ready();
    assert!(member.stop().success() && !socket.exists());
}

#[test]
fn a_configuration_is_valid_before_its_first_start() {
    let dir = tempfile::tempdir().unwrap();
    let output = crate::backup::quorate(&["serve", "--check-config", "--dir", dir.path().to_str().unwrap()]);
    let said = crate::backup::said(&output);
    assert!(output.status.success() && said.starts_with("warning:") && said.contains("--bootstrap"), "{said}");
}
