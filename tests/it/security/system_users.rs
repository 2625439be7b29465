//! Once clients need a password, other users of the machine get nothing from ports without credentials.

use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::process::Command;

use quorate_testkit::replies::ok;
use quorate_testkit::tenants::create;
use quorate_testkit::{Member, wait_until};

use crate::common::one_member;

const NOBODY: u32 = 65534;

/// Sends a request as another system user, and returns the first line of the response.
fn ask_as_nobody(address: SocketAddr, path: &str) -> String {
    let host = address.ip();
    let port = address.port();
    let script = format!("exec 3<>/dev/tcp/{host}/{port}; printf 'GET {path} HTTP/1.0\\r\\n\\r\\n' >&3; head -n 1 <&3");
    let output = Command::new("bash").args(["-c", &script]).uid(NOBODY).current_dir("/").output().unwrap();
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn a_password_keeps_other_system_users_from_the_admin_port_and_the_peer_port() {
    if !rustix::process::geteuid().is_root() {
        eprintln!("skipped, because only root can act as another user");
        return;
    }

    let ways_to_a_password: [fn(&Member); 3] = [
        |member| ok(&mut member.conn(), "CONFIG SET requirepass sesame"),
        |member| ok(&mut member.conn(), "ACL SETUSER default >sesame"),
        |member| create(member, "shop"),
    ];
    for set_password in ways_to_a_password {
        let cluster = one_member("");
        let member = &cluster.members[0];
        assert!(ask_as_nobody(member.admin, "/v1/export").contains(" 200 "));

        set_password(member);
        for (path, status) in [
            ("/v1/export", " 403 "),
            ("/v1/backup", " 403 "),
            ("/metrics", " 200 "),
            ("/v1/tenants/default/metrics", " 200 "),
            ("/livez", " 200 "),
        ] {
            assert!(ask_as_nobody(member.admin, path).contains(status), "{path}");
        }
        assert!(member.ask("/v1/status").unwrap().is_ok());

        ask_as_nobody(member.peer, "/");
        wait_until("the peer port refuses", || member.output().contains("this member's system user").then_some(()));
    }
}
