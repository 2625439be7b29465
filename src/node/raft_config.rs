//! Translates a member's settings into the configuration of the crate `raft`.

use std::sync::Arc;
use std::time::Duration;

use quorate_common::config::{Appendfsync, Settings, TlsMode};
use quorate_common::socket_owner::is_own_user;
use quorate_raft::{Identity, Limits, NodeConfig, PeerTls, RaftTimings};
use quorate_shard::member::Member;
use quorate_storage::checkpoint::CheckpointConfig;
use quorate_storage::wal::{SyncPolicy, WalConfig};

use super::environment::MemberEnvironment;

/// A unit that runs for this many times `write-timeout` counts as hanging.
const HANG_AFTER_WRITE_TIMEOUTS: u32 = 12;

/// The configuration of the member's log, its peer port and the meta group.
pub(super) fn node_config(member: &Arc<Member>, identity: Identity, environment: &dyn MemberEnvironment) -> NodeConfig {
    let settings = &member.settings;
    let mut config = NodeConfig::new(identity, settings.dir(), settings.peer());

    config.disk = environment.disk();
    config.clock = member.clock.clone();
    config.restart = Some(environment.restart());
    if settings.tls_replication() != TlsMode::No {
        config.tls = member.tls.clone().map(|tls| -> Arc<dyn PeerTls> { tls });
    }

    // The simulator has no system users.
    if settings.secret().is_empty() && !cfg!(madsim) {
        let member = Arc::downgrade(member);
        let is_open = move || member.upgrade().is_some_and(|member| !member.has_passwords());
        config.peer_filter = Some(Arc::new(move |dialler, port| is_open() || is_own_user(dialler, port)));
    }

    apply_settings(&mut config, settings);
    config
}

/// Sets the parts of the configuration that depend only on the settings.
fn apply_settings(config: &mut NodeConfig, settings: &Settings) {
    config.secret = settings.secret().to_string();

    let (election_min, election_max) = settings.election_timeout();
    config.timings = RaftTimings { heartbeat: settings.heartbeat(), election_min, election_max };
    config.silence = settings.failover_silence();

    config.wal = WalConfig {
        segment_bytes: settings.segment_bytes(),
        cache_bytes: settings.log_cache_bytes(),
        sync: sync_policy(settings),
        ..WalConfig::default()
    };
    config.checkpoint = checkpoint_config(settings);
    config.limits = Limits {
        checkpoint_log_bytes: settings.checkpoint_log_bytes(),
        checkpoint_interval: settings.checkpoint_interval(),
        keep_log_bytes: settings.keep_log_bytes(),
        check_interval: settings.check_interval(),
        snapshot_rate: settings.snapshot_rate(),
        ..Limits::default()
    };
}

pub(super) fn checkpoint_config(settings: &Settings) -> CheckpointConfig {
    CheckpointConfig { cache_bytes: settings.checkpoint_cache_bytes(), ..CheckpointConfig::default() }
}

/// How long a unit may run before it counts as hanging.
pub(super) fn hang_timeout(settings: &Settings) -> Duration {
    settings.write_timeout() * HANG_AFTER_WRITE_TIMEOUTS
}

pub(super) fn sync_policy(settings: &Settings) -> SyncPolicy {
    match settings.appendfsync() {
        Appendfsync::Always => SyncPolicy::Always,
        Appendfsync::Everysec => SyncPolicy::EverySecond,
        Appendfsync::No => SyncPolicy::Never,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config_with(settings: &[(&str, &str)]) -> NodeConfig {
        let identity = Identity { cluster: Default::default(), member: 1, incarnation: Default::default() };
        let mut config = NodeConfig::new(identity, "", "");
        apply_settings(&mut config, &Settings::of(settings).unwrap());
        config
    }

    #[test]
    fn the_node_gets_its_times_and_caches_from_the_settings() {
        let config = config_with(&[
            ("heartbeat-ms", "70"),
            ("election-timeout-ms", "900"),
            ("failover-silence-ms", "400"),
            ("snapshot-rate", "3mb"),
            ("log-cache-bytes", "4mb"),
            ("checkpoint-cache-bytes", "5mb"),
        ]);
        assert_eq!(config.timings.heartbeat, Duration::from_millis(70));
        assert_eq!(config.timings.election_min, Duration::from_millis(900));
        assert_eq!(config.silence, Some(Duration::from_millis(400)));
        assert_eq!(config.limits.snapshot_rate, 3 << 20);
        assert_eq!(config.wal.cache_bytes, 4 << 20);
        assert_eq!(config.checkpoint.cache_bytes, 5 << 20);

        assert_eq!(config_with(&[("fast-failover", "no")]).silence, None);
    }
}
