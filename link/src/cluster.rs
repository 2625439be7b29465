//! A Redis Cluster as a source: which masters hold its keys, and whether keys move between them.
//!
//! The snapshots and streams of two masters have no common order, and a key that moves looks like a deletion in the
//! stream that it leaves. So the link never applies a move. It keeps its copy, and loads all data again when no key
//! moves.
//!
//! Invariant: the link commits a snapshot or a deletion only after its master has confirmed that its [`Mark`] is
//! unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use quorate_keyspace::base::resp::read_command;
use quorate_keyspace::commands::{lookup_full, named_keys};
use tokio::time::{Instant, sleep, sleep_until};

use crate::address::{Credentials, host_of, joined};
use crate::connection::{Connection, Info, Reply, greet};
use crate::error::{Error, Result};
use crate::state::Shard;
use crate::stream::Batch;

/// How long no key must have moved before the link makes the masters fork.
const QUIET: Duration = Duration::from_millis(250);
/// Minimum time between two requests that confirm that a master has migrated no keys. Each batch with deletions needs
/// such a confirmation, so this limits the load on the source.
const CONFIRM_EVERY: Duration = Duration::from_millis(20);

/// The nodes of a source as they are now. Any other source than a cluster has only one shard, and nothing else.
#[derive(Default)]
pub(crate) struct Topology {
    /// Without their histories. Masters that have keys or a migration, but no slot, come last.
    pub(crate) shards: Vec<Shard>,
    /// One for each shard.
    marks: Vec<Mark>,
    /// The slots with an open migration, each with the id of its target.
    pub(crate) open: BTreeMap<u16, String>,
    /// The other masters. They may receive slots at any time.
    pub(crate) empty: Vec<Shard>,
    /// The ids of the nodes that have not failed.
    pub(crate) members: BTreeSet<String>,
    /// A master takes part in an atomic migration, so it may hold keys of another one.
    is_busy: bool,
    /// Why the link cannot see open migrations.
    pub(crate) blindness: Option<String>,
}

/// What changes on a master when keys leave it.
#[derive(Clone)]
struct Mark {
    /// The slots that it claims.
    slots: Vec<(u16, u16)>,
    /// How often it has run MIGRATE.
    migrations: u64,
    /// The end of its stream before these were read.
    offset: u64,
}

impl Mark {
    async fn read(connection: &mut Connection, id: &str) -> Result<Self> {
        let offset = connection.section("replication").await?.position().1;
        let migrations = connection.section("commandstats").await?.calls("migrate");
        Ok(Self { slots: slots_of(&owners(connection).await?, id), migrations, offset })
    }
}

/// The masters with slots, as one node sees them.
async fn owners(connection: &mut Connection) -> Result<Vec<Shard>> {
    let ranges = connection.call(&["CLUSTER", "SLOTS"]).await?;
    let own_host = host_of(&connection.address).unwrap_or_default();
    let address = |node: &Reply| {
        let host = Some(node.items().first()?.text()).filter(|host| !host.is_empty()).unwrap_or(own_host);
        joined(host, node.items().get(1)?.text())
    };
    let mut by_master = BTreeMap::<String, Shard>::new();
    for range in ranges.items() {
        if let [first, last, node, replicas @ ..] = range.items()
            && let (Ok(first), Ok(last), Some(master)) = (first.text().parse(), last.text().parse(), address(node))
        {
            let shard = by_master.entry(master.clone()).or_default();
            // Before Redis 4.0, the reply has no ids.
            shard.id = node.items().get(2).map_or("", Reply::text).to_owned();
            shard.nodes = [master].into_iter().chain(replicas.iter().filter_map(address)).collect();
            shard.slots.push((first, last));
            shard.slots.sort_unstable();
        }
    }
    let mut shards: Vec<Shard> = by_master.into_values().collect();
    shards.sort_by(|one, other| one.slots.cmp(&other.slots));
    Ok(shards)
}

fn slots_of(owners: &[Shard], id: &str) -> Vec<(u16, u16)> {
    owners.iter().filter(|shard| shard.id == id).flat_map(|shard| shard.slots.clone()).collect()
}

/// The masters with slots, according to the first node that knows all of them.
async fn all_owners(nodes: &mut [(Connection, Info)]) -> Result<Vec<Shard>> {
    let mut failure = None;
    for (connection, _) in nodes {
        let shards = owners(connection).await?;
        let ranges = shards.iter().flat_map(|shard| &shard.slots);
        let slots: u64 = ranges.map(|(first, last)| u64::from(last.saturating_sub(*first)) + 1).sum();
        if slots == 16384 {
            return Ok(shards);
        }
        failure.get_or_insert(format!("the cluster at {} serves only {slots} of 16384 slots", connection.address));
    }
    Err(Error::Temporary(failure.unwrap_or_default()))
}

/// What a master says about itself.
struct Master {
    info: Info,
    mark: Mark,
    is_busy: bool,
    /// The reply to CLUSTER NODES. Only a node's own line has its open migrations.
    nodes: Reply,
}

impl Master {
    async fn ask(shard: &Shard, greeted: Option<(Connection, Info)>, credentials: &Credentials) -> Result<Self> {
        let (mut connection, info) = match greeted {
            Some(greeted) => greeted,
            None => greet(&shard.nodes[0], credentials).await?,
        };
        // The mark comes first, so that a migration is either open below, or changes the mark later.
        let mark = Mark::read(&mut connection, &shard.id).await?;
        let nodes = connection.ask(&["CLUSTER", "NODES"]).await?;
        let cluster = Info::of(&connection.ask(&["CLUSTER", "INFO"]).await?);
        // One field of Valkey, and two of Redis.
        let activity = [
            info.get("mem_cluster_slot_import"),
            cluster.get("cluster_slot_migration_active_tasks"),
            cluster.get("cluster_slot_migration_active_trim_running"),
        ];
        let is_busy = activity.iter().any(|value| !matches!(*value, "" | "0"));
        Ok(Self { info, mark, is_busy, nodes })
    }
}

impl Topology {
    /// A source that is no cluster.
    pub(crate) fn single(nodes: Vec<String>) -> Self {
        Self { shards: vec![Shard { nodes, ..Shard::default() }], ..Self::default() }
    }

    /// Asks every master of the cluster. `nodes` are connected already; the most trusted comes first.
    pub(crate) async fn survey(mut nodes: Vec<(Connection, Info)>, credentials: &Credentials) -> Result<Self> {
        let owners = all_owners(&mut nodes).await?;
        let mut asked = Vec::new();
        for shard in &owners {
            let greeted = nodes.iter().position(|(node, _)| node.address == shard.nodes[0]);
            asked.push(Master::ask(shard, greeted.map(|at| nodes.swap_remove(at)), credentials));
        }
        let (mut topology, mut slotless) = (Self::default(), BTreeMap::new());
        let uses_names = owners[0].nodes[0].parse::<SocketAddr>().is_err();
        for (shard, master) in owners.iter().zip(try_join_all(asked).await?) {
            slotless.extend(topology.read_nodes(shard, &master.nodes, uses_names));
            topology.add(shard.clone(), master, &owners)?;
        }
        let mut others = Vec::new();
        for (id, address) in slotless {
            if !owners.iter().any(|owner| owner.id == id) && (topology.members.contains(&id) || topology.imports(&id)) {
                others.push(Shard { nodes: vec![address], id, ..Shard::default() });
            }
        }
        let mut asked = Vec::new();
        others.iter().for_each(|shard| asked.push(Master::ask(shard, None, credentials)));
        for (master, shard) in join_all(asked).await.into_iter().zip(others) {
            let master = match master {
                Ok(master) if master.info.get("role") == "master" => master,
                Err(error) if topology.imports(&shard.id) => return Err(error),
                _ => continue,
            };
            topology.read_nodes(&shard, &master.nodes, uses_names);
            let has_keys = master.info.0.values().any(|line| line.starts_with("keys="));
            if has_keys || topology.imports(&shard.id) || !master.mark.slots.is_empty() {
                topology.add(shard, master, &owners)?;
            } else {
                topology.empty.push(shard);
            }
        }
        Ok(topology)
    }

    fn imports(&self, id: &str) -> bool {
        self.open.values().any(|target| target == id)
    }

    fn add(&mut self, shard: Shard, master: Master, owners: &[Shard]) -> Result<()> {
        if master.mark.slots != slots_of(owners, &shard.id) {
            let node = &shard.nodes[0];
            return Err(Error::Temporary(format!("the cluster does not agree yet on the slots of {node}")));
        }
        self.is_busy |= master.is_busy;
        self.marks.push(master.mark);
        self.shards.push(shard);
        Ok(())
    }

    /// Reads a master's reply to CLUSTER NODES. Returns the id and the address of each master without slots.
    fn read_nodes(&mut self, shard: &Shard, reply: &Reply, uses_names: bool) -> Vec<(String, String)> {
        if let Reply::Error(error) = reply {
            self.blindness = Some(format!(
                "{} rejects CLUSTER NODES ({error}), so the link cannot find keys that have moved to a master without \
                 slots: grant its user +cluster|nodes",
                shard.nodes[0]
            ));
        }
        let mut slotless = Vec::new();
        for line in reply.text().lines() {
            let [id, address, flags, _, _, _, _, _, ref slots @ ..] = line.split(' ').collect::<Vec<_>>()[..] else {
                continue;
            };
            let has_flag = |flag: &str| flags.split(',').any(|other| other == flag);
            if !has_flag("fail") {
                self.members.insert(id.to_owned());
            }
            if has_flag("master") && slots.is_empty() {
                slotless.extend(client_address(address, uses_names).map(|address| (id.to_owned(), address)));
            }
            for migration in slots.iter().filter_map(|slot| slot.strip_prefix('[')?.strip_suffix(']')) {
                let found = migration.split_once("->-").or_else(|| Some((migration.split_once("-<-")?.0, id)));
                self.open.extend(found.and_then(|(slot, target)| Some((slot.parse().ok()?, target.to_owned()))));
            }
        }
        slotless
    }

    /// Fails if keys may be on a master that the link cannot find.
    pub(crate) fn check_complete(&self) -> Result<()> {
        match &self.blindness {
            Some(why) if self.marks.iter().any(|mark| mark.migrations > 0) => Err(Error::Fatal(why.clone())),
            _ => Ok(()),
        }
    }

    /// A guard for each shard of a cluster.
    pub(crate) fn guards<'a>(&'a self, credentials: &'a Credentials) -> Vec<Guard<'a>> {
        let (is_alone, mut guards) = (self.shards.len() == 1, Vec::new());
        for (shard, mark) in self.shards.iter().zip(self.marks.clone()) {
            guards.push(Guard { shard, credentials, is_alone, mark, connection: None, next_at: Instant::now() });
        }
        guards
    }

    /// Fails while keys move, because a full copy would be in vain.
    pub(crate) async fn check_quiet(&self, credentials: &Credentials) -> Result<()> {
        if self.is_busy {
            return Err(moving());
        }
        if !self.marks.is_empty() {
            sleep(QUIET).await;
        }
        self.check_snapshots(&[], credentials).await
    }

    /// Fails if a key may have moved between the snapshots that the masters have taken at these offsets.
    pub(crate) async fn check_snapshots(&self, offsets: &[u64], credentials: &Credentials) -> Result<()> {
        // A master may share a snapshot that it has begun for another replica.
        if self.marks.len() > 1 && self.marks.iter().zip(offsets).any(|(mark, offset)| *offset < mark.offset) {
            return Err(Error::Temporary("a master offers an older snapshot, so the link asks again".into()));
        }
        let (mut guards, mut asked) = (self.guards(credentials), Vec::new());
        for guard in &mut guards {
            asked.push(guard.has_migrated());
        }
        if try_join_all(asked).await?.contains(&true) { Err(moving()) } else { Ok(()) }
    }
}

/// The address for clients in `IP:PORT[@BUS[,NAME]]`. A certificate may be valid only for the name.
fn client_address(text: &str, uses_names: bool) -> Option<String> {
    let (ip, port) = text.split('@').next()?.rsplit_once(':')?;
    joined(text.split(',').nth(1).filter(|name| uses_names && !name.is_empty()).unwrap_or(ip), port)
}

/// The error of a link that cannot follow its cluster at present.
pub(crate) fn moving() -> Error {
    Error::Temporary(
        "the cluster moves or removes keys, so the link loads all data again when that has ended; if it does not end, run \
         'redis-cli --cluster check' there"
            .into(),
    )
}

/// Keeps moves in the stream of one master from reaching the copy.
pub(crate) struct Guard<'a> {
    shard: &'a Shard,
    credentials: &'a Credentials,
    /// The cluster has no other shard.
    is_alone: bool,
    /// Its offset is the end of the deletions that are confirmed.
    mark: Mark,
    connection: Option<Connection>,
    next_at: Instant,
}

impl Guard<'_> {
    /// Whether the link must load all data again instead of applying a batch that ends at this offset.
    ///
    /// # Errors
    /// If the master does not answer, or has other slots. The link must then connect again.
    pub(crate) async fn needs_load(&mut self, batch: &Batch, end: u64) -> Result<bool> {
        if batch.moves_slots || batch.flushes && !self.is_alone {
            return Ok(true);
        }
        let (mut rest, mut args, mut deletes) = (&batch.commands[..], Vec::new(), false);
        while let Ok(size) = read_command(rest, &mut args) {
            rest = &rest[size..];
            if !args.is_empty()
                && let Ok((command, _)) = lookup_full(&args)
            {
                // The owner's stream may change the same key.
                if named_keys(command, &args).iter().any(|key| self.shard.slots.is_empty() || !self.shard.owns(key)) {
                    return Ok(true);
                }
                deletes |= matches!(command.meta.name, "del" | "unlink");
            }
        }
        Ok(deletes && end > self.mark.offset && self.has_migrated().await?)
    }

    async fn has_migrated(&mut self) -> Result<bool> {
        sleep_until(self.next_at).await;
        let is_reused = self.connection.is_some();
        let now = match self.read_mark().await {
            // The master may have closed an idle connection.
            Err(_) if is_reused => self.read_mark().await?,
            read => read?,
        };
        if now.migrations != self.mark.migrations {
            return Ok(true);
        }
        // After a failover, the link needs no full copy.
        if now.slots != self.mark.slots {
            return Err(Error::Temporary(format!("{} serves other slots now", self.shard.nodes[0])));
        }
        (self.mark, self.next_at) = (now, Instant::now() + CONFIRM_EVERY);
        Ok(false)
    }

    async fn read_mark(&mut self) -> Result<Mark> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => Connection::open(&self.shard.nodes[0], self.credentials).await?,
        };
        let mark = Mark::read(&mut connection, &self.shard.id).await?;
        self.connection = Some(connection);
        Ok(mark)
    }
}
