//! SYNC and PSYNC: the connection carries an export, and then the change log.
//!
//! Replicas are asynchronous. They never count for WAIT, and the member ignores their acknowledgements.

use std::io::{self, ErrorKind};
use std::time::Duration;

use bytes::Bytes;
use quorate_keyspace::ALL_BUCKETS;
use quorate_keyspace::entry::encode_ping_unit;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::number::parse_int;
use quorate_shard::shard::changes::{ChangeLog, Cursor, Record};
use quorate_shard::shard::executor::{Executor, Unit};
use quorate_shard::tenant::export::{Export, Target, series_id};
use tokio::time::timeout;

use super::Session;
use super::socket::READ_BYTES;
use crate::connection::state::Replica;
use crate::server::replication::NO_CHANGE_LOG;

/// How long a member waits for an offset that the replica has got from another one.
const CATCH_UP: Duration = Duration::from_secs(5);
/// Time without changes after which the log gets a PING. Redis gives up after 60 s.
const PING_AFTER: Duration = Duration::from_secs(5);
/// How long a replica may take to accept a piece.
const STALLED: Duration = Duration::from_secs(60);
/// The size of a piece.
const PIECE_BYTES: usize = 256 << 10;

impl Session {
    /// `args` are those of PSYNC, or none for SYNC.
    pub(super) async fn serve_replica(&mut self, args: &[Bytes]) -> Result<(), CmdError> {
        self.state.replica.user_revision = self.user_revision();
        self.client.count_as_replica(&self.shared.metrics);
        let shared = self.shared.clone();
        let wants = self.state.replica;
        let executor = shared.groups().primary();
        let group = shared.facts().group.clone();
        let is_per_master = shared.is_on_cluster_port(&self.client)
            && shared.settings.cluster_per_master()
            && shared.groups().routes().is_some();
        if !is_per_master {
            executor.check_replica()?;
        }
        let log = executor.engine().changes();
        executor.catch_up().await?;
        let series = log.end().id;
        // Tools such as `redis-cli --rdb` before 6.2 send SYNC, and disconnect after the file.
        if series == 0 && !wants.only_file && !args.is_empty() {
            return Err(NO_CHANGE_LOG);
        }
        if is_per_master && !wants.only_file && !args.is_empty() {
            return Err(CmdError::fixed(
                "ERR the change log covers all shards: connect the replica to the client port",
            ));
        }
        let id = series_id(&group, series);
        if let [named, next, ..] = args
            && *named == id
            && let Some(offset) = parse_int(next).and_then(|next| u64::try_from(next.checked_sub(1)?).ok())
            && (offset == 0 || timeout(CATCH_UP, log.until_after(series, Cursor::Offset(offset - 1))).await.is_ok())
            && log.read(series, Cursor::Offset(offset)).await.is_ok()
        {
            self.out.simple(&format!("CONTINUE {id}"));
            if shared.metrics.client_lines.admits() {
                tracing::info!(replica = %self.client.addr, offset, "a replica continues");
            }
            let ended = self.send_changes(executor, series, offset).await;
            return self.end_replica(ended);
        }
        let target = if wants.is_valkey { Target::Valkey } else { Target::Redis };
        let pass = if is_per_master { Some(shared.masters.begin().await) } else { None };
        let buckets = pass.as_ref().map_or(ALL_BUCKETS, |pass| shared.masters.covered(pass));
        let export = Export::of_buckets(shared.groups(), target, !wants.only_functions, buckets).await?;
        let at = export.position;
        if !args.is_empty() {
            self.out.simple(&format!("FULLRESYNC {} {}", series_id(&group, at.id), at.offset));
        }
        if shared.metrics.client_lines.admits() {
            tracing::info!(replica = %self.client.addr, offset = at.offset, "sending all data to a replica");
        }
        let mut ended = self.send_file(export, wants, !args.is_empty() && !wants.only_file).await;
        if let Some(pass) = pass {
            // The client asks the next master now.
            shared.masters.covered(&pass);
        }
        if ended.is_ok() && !wants.only_file && at.id != 0 && !is_per_master {
            ended = self.send_changes(executor, at.id, at.offset).await;
        }
        self.end_replica(ended)
    }

    fn end_replica(&mut self, ended: io::Result<()>) -> Result<(), CmdError> {
        if let Err(reason) = ended
            && self.shared.metrics.client_lines.admits()
        {
            tracing::info!(replica = %self.client.addr, %reason, "closed the connection of a replica");
        }
        self.state.closing = true;
        Ok(())
    }

    async fn send_to_replica(&mut self, bytes: &[u8]) -> io::Result<()> {
        for piece in bytes.chunks(PIECE_BYTES) {
            self.check_replica().await?;
            self.out.raw(piece);
            self.flush_to_replica().await?;
        }
        Ok(())
    }

    /// Call this before each piece.
    async fn check_replica(&mut self) -> io::Result<()> {
        if self.client.must_leave() || !self.shared.has_current_users().await || !self.may_replicate() {
            return Err(io::Error::other("the member stops, or the user has changed"));
        }
        Ok(())
    }

    async fn flush_to_replica(&mut self) -> io::Result<()> {
        timeout(STALLED, self.flush()).await.map_err(|_| ErrorKind::TimedOut)??;
        self.socket.stream.input.clear();
        Ok(())
    }

    /// Sends records from an offset on, and returns the offset that it has reached. A slow replica gets only some of
    /// them if other readers need their memory.
    async fn send_records(&mut self, log: &ChangeLog, records: Vec<Record>, mut offset: u64) -> io::Result<u64> {
        let mut next = 0;
        while next < records.len() {
            self.check_replica().await?;
            while let Some(record) = records.get(next).filter(|_| self.out.bytes().len() < PIECE_BYTES) {
                let rest = &record.commands[offset.saturating_sub(record.offset) as usize..];
                let piece = &rest[..rest.len().min(PIECE_BYTES - self.out.bytes().len())];
                self.out.raw(piece);
                offset += piece.len() as u64;
                next += usize::from(piece.len() == rest.len());
            }

            let mut flushed = std::pin::pin!(self.flush_to_replica());
            tokio::select! {
                biased;
                outcome = &mut flushed => outcome?,
                () = log.until_wanted_back(&records) => {
                    drop(records);
                    return flushed.await.map(|()| offset);
                }
            }
        }
        Ok(offset)
    }

    /// After any change of its user, the replica has to connect again.
    fn may_replicate(&mut self) -> bool {
        self.follow_users() && self.user_revision() == self.state.replica.user_revision
    }

    fn user_revision(&self) -> u64 {
        self.state.user.as_ref().map_or(0, |user| user.stored().revision)
    }

    /// Waits for `work`, and meanwhile sends the empty lines that keep a replica waiting for its file.
    async fn keep_waiting<T>(&mut self, work: impl Future<Output = T>) -> io::Result<T> {
        let mut work = std::pin::pin!(work);
        loop {
            match timeout(Duration::from_secs(1), &mut work).await {
                Ok(done) => return Ok(done),
                Err(_) => self.send_to_replica(b"\n").await?,
            }
        }
    }

    async fn send_file(&mut self, export: Export, wants: Replica, has_sequel: bool) -> io::Result<()> {
        if wants.is_valkey
            && let Some(loss) = self.keep_waiting(export.losses()).await?.first()
        {
            let reason = format!("Valkey cannot hold the tenant's {loss}: delete them, or use quorate export --lossy");
            self.send_to_replica(format!("-ERR {reason}\r\n").as_bytes()).await?;
            return Err(io::Error::other(reason));
        }

        let mark = format!("{:020}{:020}", self.shared.env.random(), self.shared.env.random());
        let head = match wants.knows_mark {
            true => format!("$EOF:{mark}\r\n"),
            false => format!("${}\r\n", self.keep_waiting(export.size()).await?),
        };
        let outcome = export.outcome();
        let mut pieces = export.pieces();
        outcome()?;
        let mut piece = self.keep_waiting(pieces.recv()).await?;
        self.send_to_replica(head.as_bytes()).await?;
        while let Some(bytes) = piece {
            self.send_to_replica(&bytes).await?;
            piece = pieces.recv().await;
        }
        outcome()?;
        if wants.knows_mark {
            self.send_to_replica(mark.as_bytes()).await?;
            // A replica looks for the mark at the end of what it has read. It acknowledges once it has loaded the file.
            while has_sequel && !self.socket.stream.input.contains(&b'*') {
                self.socket.stream.input.clear();
                if !timeout(STALLED, self.socket.read(READ_BYTES)).await.map_err(|_| ErrorKind::TimedOut)?? {
                    return Err(ErrorKind::UnexpectedEof.into());
                }
            }
        }
        Ok(())
    }

    async fn send_changes(&mut self, executor: &Executor, series: u64, mut offset: u64) -> io::Result<()> {
        let log = executor.engine().changes();
        let client = self.client.clone();
        self.flush().await?;
        loop {
            let records = log.read(series, Cursor::Offset(offset)).await;
            let records = records.map_err(|_| io::Error::other("this member lacks the changes that it needs"))?;
            executor.check_undisputed().map_err(io::Error::other)?;
            offset = self.send_records(log, records, offset).await?;

            let changed = async {
                if timeout(PING_AFTER, log.until_after(series, Cursor::Offset(offset))).await.is_err() {
                    // Without data or a majority here, the replica should look for another member.
                    executor.check_replica().map_err(io::Error::other)?;
                    executor.commit(Unit::of_member(encode_ping_unit())).await.map_err(io::Error::other)?;
                }
                io::Result::Ok(())
            };
            tokio::select! {
                biased;
                () = client.dismissed() => return Ok(()),
                changed = changed => changed?,
                read = self.discard_input() => return read,
            }
        }
    }

    /// Returns when the replica has closed the connection.
    async fn discard_input(&mut self) -> io::Result<()> {
        while self.socket.read(READ_BYTES).await? {
            self.socket.stream.input.clear();
        }
        Ok(())
    }
}
