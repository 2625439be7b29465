//! redis-cli, redis-py and ioredis connect with TLS, with the certificates that `docs/security.md` describes.

use std::fs::{create_dir, read_to_string};
use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_testkit::{Cluster, ClusterOptions, Value};

use crate::{BINARY, node, python};

/// Runs the documented commands in this directory: for an authority and a server, and again for a client.
fn create_certificates(dir: &Path) {
    let page = read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/security.md")).unwrap();
    let blocks = page.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
    let commands = blocks.filter(|block| block.starts_with("openssl req -x509")).collect::<String>();
    let of_server = commands.find("openssl req -newkey").expect("the commands for a server");
    let (authority, certificate) = commands.split_at(of_server);
    assert!(certificate.contains("IP:10.0.0.1") && certificate.contains("-out db1.crt"), "{certificate}");
    let server = certificate.replace("IP:10.0.0.1", "IP:127.0.0.1");
    let client = certificate.replace("db1", "client");
    let script = [authority, &server, &client].concat();
    let output = Command::new("sh").args(["-ec", &script]).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// A command that sends PING and prints the reply. `own`: whether the client has a certificate.
fn ping(client: &str, port: u16, own: bool) -> Command {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clients");
    let program = |interpreter: PathBuf, file: &str| {
        let mut command = Command::new(interpreter);
        command.arg(folder.join(file)).arg(port.to_string()).arg("ca.crt");
        command.args(["client.crt", "client.key"].iter().filter(|_| own));
        command
    };
    match client {
        "redis-py" => program(python(), "tls.py"),
        "ioredis" => program(node(), "tls.js"),
        _ => {
            let mut command = Command::new("redis-cli");
            command.args(["-p", &port.to_string(), "--tls", "--cacert", "ca.crt"]);
            command.args(["--cert", "client.crt", "--key", "client.key"].iter().filter(|_| own)).arg("PING");
            command
        }
    }
}

#[test]
fn clients_connect_with_the_documented_certificates() {
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).members(1));
    let dir = cluster.root().join("certificates");
    create_dir(&dir).unwrap();
    create_certificates(&dir);
    let port = cluster.ports.next_port();
    let member = &mut cluster.members[0];
    member.command_mut().extend(["--tls-port".to_owned(), port.to_string()]);
    member.command_mut().extend(["--tls-replication", "yes"].map(str::to_owned));
    for (flag, file) in
        [("--tls-cert-file", "db1.crt"), ("--tls-key-file", "db1.key"), ("--tls-ca-cert-file", "ca.crt")]
    {
        member.command_mut().extend([flag.to_owned(), dir.join(file).display().to_string()]);
    }
    member.start();
    member.wait_ready();
    for (auth_clients, own, accepted) in [("yes", true, true), ("yes", false, false), ("no", false, true)] {
        let set = format!("CONFIG SET tls-auth-clients {auth_clients}");
        assert_eq!(member.conn().cmd(&set).unwrap(), Value::ok());
        for client in ["redis-cli", "redis-py", "ioredis"] {
            let output = ping(client, port, own).current_dir(&dir).output();
            let output = output.unwrap_or_else(|error| panic!("cannot run {client}: {error}"));
            let is_pong = output.stdout.trim_ascii() == b"PONG";
            assert_eq!(is_pong, accepted, "{client}, tls-auth-clients {auth_clients}, certificate {own}: {output:?}");
        }
    }
}
