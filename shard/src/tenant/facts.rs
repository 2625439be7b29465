//! How a server identifies itself to the clients of a tenant.

use std::time::Instant;

use quorate_common::config::Settings;
use quorate_common::env::Env;

/// Facts about a process.
#[derive(Clone, Debug)]
pub struct ServerFacts {
    /// 40 hex digits, different at every start.
    pub run_id: String,
    /// The [`node_id`] of this member.
    pub node_id: String,
    /// When the process started.
    pub started: Instant,
    /// The group's UUID.
    pub group: String,
    /// This member's id.
    pub member: u64,
    /// Port that clients connect to.
    pub port: u16,
    /// The data directory.
    pub dir: String,
    /// Path of the binary.
    pub executable: String,
    /// Path of the configuration file, empty if there is none.
    pub config_file: String,
}

impl ServerFacts {
    /// Records which member of which group the server is.
    pub(crate) fn identify(&mut self, group: String, member: u64) {
        self.node_id = node_id(&group, member);
        self.group = group;
        self.member = member;
    }

    /// The facts of a process that has no identity yet.
    pub(crate) fn at_start(settings: &Settings, env: &dyn Env) -> Self {
        let dir = settings.dir();
        Self {
            node_id: node_id("", 0),
            run_id: format!("{:016x}{:016x}{:08x}", env.random(), env.random(), env.random() >> 32),
            started: Instant::now(),
            group: String::new(),
            member: 0,
            port: settings.client_port(),
            dir: dir.canonicalize().unwrap_or(dir).display().to_string(),
            executable: std::env::current_exe().map(|path| path.display().to_string()).unwrap_or_default(),
            config_file: settings.file().map(|path| path.display().to_string()).unwrap_or_default(),
        }
    }
}

/// The id of a member in the format of a Redis node id: 40 hex digits, the same on every member and after restarts.
pub fn node_id(group: &str, member: u64) -> String {
    let group: String = group.chars().filter(char::is_ascii_hexdigit).collect();
    format!("{:0>24}{member:016x}", &group[..group.len().min(24)])
}
