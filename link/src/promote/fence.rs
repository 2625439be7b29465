//! Makes the nodes of a source reject writes, and undoes that.
//!
//! Replicas are fenced too, because a failover could make one of them the master.

use std::collections::BTreeMap;

use crate::address::Credentials;
use crate::connection::{Connection, Node, Reply, greet};
use crate::description::SourceShard;
use crate::error::{Error, Result};

/// The settings that fence Quorate, each with its value.
const QUORATE_FENCE: &[(&str, &str)] = &[("read-only", "yes")];
/// The settings that fence Redis: it then needs more replicas than it can have.
const REDIS_FENCE: &[(&str, &str)] = &[("min-slaves-max-lag", "10"), ("min-slaves-to-write", "1000")];

/// The addresses that do not answer, each with its error.
pub(super) type SilentNodes = BTreeMap<String, String>;

/// The fences that a cut-over has set, or has begun to set.
#[derive(Default)]
pub(super) struct Fences {
    fences: Vec<Fence>,
    /// One for each replica that could not be fenced, and for each fence that a restart would lift.
    pub(super) warnings: Vec<String>,
}

impl Fences {
    /// Fences all nodes of a shard. An unreachable replica causes only a warning.
    pub(super) async fn fence_shard(
        &mut self,
        shard: &SourceShard,
        silent: &SilentNodes,
        credentials: &Credentials,
    ) -> Result<()> {
        let mut fenced_servers = Vec::new();
        for (nth, address) in shard.nodes.iter().enumerate() {
            let is_master = nth == 0;
            let greeted = match silent.get(address) {
                Some(why) if !is_master => Err(Error::Temporary(why.clone())),
                _ => greet(address, credentials).await,
            };
            let Node { connection, info } = match greeted {
                Ok(node) => node,
                Err(error) if is_master => return Err(error),
                Err(error) => {
                    self.warnings.push(format!("{error}; keep it from becoming a master"));
                    continue;
                }
            };

            // A node may have several addresses, and one setting fences a whole Quorate group.
            let server = if info.is_quorate() { info.history() } else { info.get("run_id") }.to_owned();
            if fenced_servers.contains(&server) {
                continue;
            }
            fenced_servers.push(server);

            // The fence is listed first, so that it is lifted even if only some of its settings were changed.
            let lifetime = if info.is_quorate() { Lifetime::Stored } else { Lifetime::UntilRestart };
            let fence = self.fences.push_mut(Fence { connection, lifting_values: Vec::new(), lifetime });
            fence.set(if info.is_quorate() { QUORATE_FENCE } else { REDIS_FENCE }).await?;
            if is_master {
                fence.check_rejects_writes(shard).await?;
            }
        }
        Ok(())
    }

    /// Writes the fences into the files of the nodes. Otherwise a node would accept writes again after a restart.
    pub(super) async fn make_lasting(&mut self) {
        for fence in self.fences.iter_mut().filter(|fence| fence.lifetime == Lifetime::UntilRestart) {
            match fence.connection.call(&["CONFIG", "REWRITE"]).await {
                Ok(_) => fence.lifetime = Lifetime::Rewritten,
                Err(error) => self.warnings.push(format!(
                    "{error}; so {} accepts writes again once it restarts: stop it, or start it with \
                     --min-replicas-to-write 1000",
                    fence.connection.address
                )),
            }
        }
    }

    /// Lifts all fences. Returns the end of an error message with a clause for each node that stays fenced.
    pub(super) async fn lift(&mut self) -> String {
        let mut clauses = String::new();
        for fence in &mut self.fences {
            if fence.lift().await.is_err() {
                let commands = fence.lifting_commands().join(", ");
                clauses += &format!("; {} still rejects writes: run {commands} there", fence.connection.address);
            }
        }
        clauses
    }

    /// Returns the address of each fenced node, with the commands that lift its fence.
    pub(super) fn lifting_commands(&self) -> Vec<(String, Vec<String>)> {
        self.fences.iter().map(|fence| (fence.connection.address.clone(), fence.lifting_commands())).collect()
    }
}

/// A node that rejects writes.
struct Fence {
    connection: Connection,
    /// The changed settings, each with the value that lifts the fence.
    lifting_values: Vec<(&'static str, String)>,
    lifetime: Lifetime,
}

/// Whether a fence outlasts a restart of its node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lifetime {
    UntilRestart,
    /// It is in the node's configuration file.
    Rewritten,
    /// It is replicated state of Quorate.
    Stored,
}

impl Fence {
    /// Changes these settings, and remembers how to undo that.
    async fn set(&mut self, settings: &'static [(&'static str, &'static str)]) -> Result<()> {
        let no_config = |error| Error::Fatal(format!("{error}; stop all writers yourself, and pass --writers-stopped"));
        for (name, value) in settings {
            let reply = self.connection.call(&["CONFIG", "GET", name]).await.map_err(no_config)?;
            let former = reply.items().get(1).map_or("0", Reply::text);
            self.lifting_values.push((name, lifting_value(name, former)));
            self.connection.call(&["CONFIG", "SET", name, value]).await.map_err(no_config)?;
        }
        Ok(())
    }

    /// Fails unless the master of this shard rejects a write. That write names an unused key, so it changes nothing.
    async fn check_rejects_writes(&mut self, shard: &SourceShard) -> Result<()> {
        let key = shard.key_with_prefix("quorate-fence-");
        if !self.connection.ask(&["PERSIST", &key]).await?.is_error() {
            return Err(Error::Fatal(format!("{} still accepts writes", self.connection.address)));
        }
        Ok(())
    }

    fn lifting_commands(&self) -> Vec<String> {
        let settings = self.lifting_values.iter().map(|(name, value)| format!("CONFIG SET {name} {value}"));
        settings.chain((self.lifetime == Lifetime::Rewritten).then(|| "CONFIG REWRITE".to_owned())).collect()
    }

    async fn lift(&mut self) -> Result<()> {
        for (name, value) in &self.lifting_values {
            // An error reply means that the fence could not be set either.
            self.connection.ask(&["CONFIG", "SET", name, value]).await?;
        }
        Ok(())
    }
}

/// Returns the value of a setting that lifts the fence. That is its `former` value, unless an earlier cut-over has left
/// its fence in place.
fn lifting_value(name: &str, former: &str) -> String {
    match (name, former) {
        ("read-only", _) => "no".into(),
        ("min-slaves-to-write", "1000") => "0".into(),
        _ => former.parse::<u64>().unwrap_or(0).to_string(),
    }
}
