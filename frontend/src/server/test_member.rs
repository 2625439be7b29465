//! A real group of one member, for tests of server commands.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_common::config::Settings;
use quorate_common::env::Env;
use quorate_common::resp::{Command as Request, Reply, parse_reply};
use quorate_keyspace::reply::{Proto, ReplyBuf};
use quorate_keyspace::{LEVEL, UnitHead, UnitKind, encode_unit};
use quorate_raft::{GroupStatus, Identity, Member, MemberStatus, Node, NodeConfig, Role, Spawner, Start};
use quorate_shard::catalog::TenantRecord;
use quorate_shard::shard::executor::Unit;
use quorate_shard::shard::{Replica, ShardConfig};
use quorate_shard::tenant::OpenShard;

use super::{Forwarded, catalog};
use crate::context::Shared;
use crate::dispatch::{ServerCx, admit};

struct FixedEnv;

impl Env for FixedEnv {
    fn wall_us(&self) -> u64 {
        1_700_000_000_123_456
    }
    fn random(&self) -> u64 {
        0x1234_5678_9abc_def0
    }
}

pub(super) struct TestMember {
    pub(super) shared: Arc<Shared>,
    /// What commands see instead of the real status: this member leads two others.
    pub(super) group: GroupStatus,
    pub(super) shard: OpenShard,
    _dir: tempfile::TempDir,
}

fn member(id: u64, voter: bool) -> MemberStatus {
    let address = |base: u64| format!("127.0.0.1:{}", base + id);
    MemberStatus {
        id,
        member: Member { peer: address(17000), client: address(7000), admin: address(8000), ..Member::default() },
        voter,
        role: if voter { Role::Follower } else { Role::Learner },
        matched: Some(90),
        lag: Some(10),
        last_ack_age: Some(Duration::from_millis(3)),
        healthy: Some(true),
        encrypted: None,
        snapshot: None,
        clock_skew_ms: Some(0),
        trouble: None,
    }
}

impl TestMember {
    pub(super) async fn new() -> Self {
        Self::with(&[("enable-debug-command", "yes")]).await
    }

    pub(super) async fn with(settings: &[(&str, &str)]) -> Self {
        let (settings, dir) = (Settings::of(settings).unwrap(), tempfile::tempdir().unwrap());
        let host =
            quorate_shard::member::Member::new(settings, Arc::new(FixedEnv), None, Arc::default(), catalog().names());
        let tenant = host.add_tenant(1, TenantRecord::of_default(&Default::default()));
        let (shared, cluster) = (Shared::new(tenant.clone()), "00000000-0000-0000-0000-000000000007".parse().unwrap());
        let identity = Identity { cluster, member: 1, incarnation: cluster };
        let mut config = NodeConfig::new(identity, dir.path(), "127.0.0.1:0");
        (config.wal.segment_bytes, config.clock) = (1 << 20, tenant.clock.clone());
        let node = Node::open(config).await.unwrap();
        let config = ShardConfig {
            group: node.main_group(1),
            known_level: LEVEL,
            applying: Arc::default(),
            consensus: Spawner::current(),
            runner: Arc::new(Forwarded(shared.clone())),
        };
        let shard = tenant.open_primary(&node, config);
        let start = Start::Bootstrap(Member { incarnation: cluster, ..member(1, true).member });
        shard.load(Replica::Main(start), shard.executor().engine().clone(), None).await.unwrap();
        host.identify(cluster.to_string(), 1);
        tenant.set_ready();
        let group = GroupStatus {
            members: vec![member(1, true), member(2, true), member(3, false)],
            role: Role::Leader,
            leader: Some(1),
            term: 3,
            applied: Some(100),
            ..GroupStatus::loading(1)
        };
        Self { shared, group, shard, _dir: dir }
    }

    pub(super) async fn write(&self, line: &[&str]) {
        let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
        let unit = encode_unit(head, [(0, line)].into_iter());
        self.shard.executor().commit(Unit::of_member(unit)).await.unwrap();
    }

    /// Runs a line like a session.
    pub(super) async fn bytes(&self, proto: Proto, line: &[&str]) -> Bytes {
        let request = Request::from_args(line.iter().map(|word| Bytes::copy_from_slice(word.as_bytes())));
        let (mut out, call) = (ReplyBuf::new(proto), [catalog().call(&request, LEVEL)]);
        let address = "127.0.0.1:5000".parse().unwrap();
        let client = self.shared.clients.open(address, address);
        let done = async {
            let permit = admit(Some(self.shared.users.member()), &call)?.first();
            let mut cx = ServerCx::new(&self.shared, Some(&client), 0, &permit);
            cx.shown = Some(self.group.clone());
            permit.run(&cx, &mut out).await
        };
        if let Err(error) = done.await {
            out.fail(&error);
        }
        self.shared.clients.close(&client);
        out.take()
    }

    pub(super) async fn reply(&self, proto: Proto, line: &str) -> Reply {
        let words: Vec<&str> = line.split(' ').collect();
        let bytes = self.bytes(proto, &words).await;
        let (reply, used) = parse_reply(&bytes).unwrap().expect("a whole reply");
        assert_eq!(used, bytes.len(), "one reply and no more to {line}");
        reply
    }

    pub(super) async fn text(&self, line: &str) -> String {
        let reply = self.reply(Proto::Resp2, line).await;
        String::from_utf8(reply.text().unwrap_or_else(|| panic!("{line}: {reply:?}")).to_vec()).unwrap()
    }
}
