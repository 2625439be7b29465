//! The handshake that begins each connection. It authenticates both sides, within limits of time and size.
//!
//! ```text
//! dialler → magic, version, group uuid, its id, incarnation and run id, the id and incarnation that it expects,
//!           the last connection that it accepted from there, nonce
//! acceptor → version, nonce
//! dialler → proof
//! acceptor → verdict, its run id and incarnation, proof (only if the dialler's was right), and the reason of a refusal
//! ```
//!
//! A proof is an HMAC-SHA256 with the shared secret over all earlier fields and the direction. An empty secret works
//! the same way. A stranger without the secret only learns the version.
//!
//! On a TLS connection, the proofs also cover a value that only the ends of this TLS session know.
//!
//! A run id identifies one run of a process. Together with the last connection that the dialler has accepted, it tells
//! the acceptor whether two connections cross, or its current one is lost (see `peer.rs`). Its second half names the
//! revision of the protocol that the process supports. Members of all revisions work together.

use std::io;
use std::time::Duration;

use bytes::Buf;
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use uuid::Uuid;

use crate::config::Identity;
use crate::runtime::random_u128;
use crate::types::MemberId;

const MAGIC: [u8; 4] = *b"QRMP";
const VERSION: u16 = 4;
/// The second half of a run id, apart from its last byte, which is the revision. Builds before revision 1 have random
/// bytes there.
const REVISION_MARK: u64 = u64::from_be_bytes(*b"QRMPrev\0");
const REVISION: u8 = COUNTED_STARTS;
/// From this revision on, long frames may arrive in fragments.
pub(super) const FRAGMENTS: u8 = 1;
/// From this revision on, the answer to an append request may end with the follower's terms.
pub(super) const PROMISES: u8 = 2;
/// From this revision on, a leader renews a short lease, and ends its lease before it votes.
pub(super) const SHORT_PROMISES: u8 = 3;
/// From this revision on, a run id begins with the count of the member's starts, or with 0 (`runs.rs`).
const COUNTED_STARTS: u8 = 4;
/// The position of that count in a run id.
const COUNT_SHIFT: u32 = 96;
/// Sent in place of the version by a member that refuses connections without TLS.
const TLS_REQUIRED: u16 = u16::MAX;
/// The first byte of a TLS session.
const TLS_HANDSHAKE: u8 = 22;
/// Magic and version: all that is read before the versions are known to match.
const GREETING_BYTES: usize = 4 + 2;
const HELLO_BYTES: usize = GREETING_BYTES + 16 + 8 + 16 + 16 + 8 + 16 + 16 + 32;
const MAX_WORDS: usize = 512;
const SAME_SECRET: &str = "set the same 'secret' on all members";
/// Maximum duration of a handshake.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(2);

/// Returns whether a member that dials may send this byte first.
pub fn may_begin_greeting(first_byte: u8) -> bool {
    first_byte == MAGIC[0] || first_byte == TLS_HANDSHAKE
}

/// Why the acceptor refuses a dialler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Refusal {
    /// The dialler has another secret.
    Secret = 1,
    /// The dialler belongs to another group.
    Cluster = 2,
    /// The dialler expects another member at this address.
    NotMe = 3,
    /// The group has removed the dialler.
    Removed = 4,
    /// The dialler has lost the disk with which it joined.
    Incarnation = 5,
    /// No member has the dialler's id. Only builds before 0.3.0 send this.
    Unknown = 6,
    /// The acceptor is starting or stopping.
    Busy = 7,
    /// There is a connection already, which the dialler does not know yet.
    Crossed = 8,
    /// The dialler has started from an older copy of its data directory.
    WentBack = 9,
}

impl Refusal {
    pub(crate) fn from_u8(n: u8) -> Option<Refusal> {
        use Refusal::*;
        [Secret, Cluster, NotMe, Removed, Incarnation, Unknown, Busy, Crossed, WentBack]
            .into_iter()
            .find(|r| *r as u8 == n)
    }
}

/// Why a handshake failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{1}")]
    Refused(Refusal, String),
    #[error("{0}")]
    Protocol(String),
}

/// The other end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Remote {
    /// The run of its process.
    pub(crate) run_id: u128,
    pub(crate) incarnation: Uuid,
    /// The random name of the connection, chosen by its dialler.
    pub(crate) name: u128,
}

/// Returns the id of a new run of this process, without a count.
pub(super) fn new_run_id() -> u128 {
    with_count((random_u128() << 64) | u128::from(REVISION_MARK | u64::from(REVISION)), 0)
}

/// Returns a run id with this count of its member's starts.
pub(super) fn with_count(run_id: u128, count: u32) -> u128 {
    (u128::from(count) << COUNT_SHIFT) | (run_id & ((1 << COUNT_SHIFT) - 1))
}

/// Returns the count in a run id, if it has one.
pub(super) fn start_count(run_id: u128) -> Option<u32> {
    let count = (run_id >> COUNT_SHIFT) as u32;
    (revision_of(run_id) >= COUNTED_STARTS && count > 0).then_some(count)
}

fn revision_of(run_id: u128) -> u8 {
    let [mark @ .., revision] = run_id.to_be_bytes();
    if mark.ends_with(&REVISION_MARK.to_be_bytes()[..7]) { revision } else { 0 }
}

impl Remote {
    /// Returns the revision of the protocol that the other side supports.
    pub(super) fn revision(&self) -> u8 {
        revision_of(self.run_id)
    }
}

/// The first message of the dialler.
#[derive(Clone, Debug)]
pub(crate) struct Hello {
    pub(crate) cluster: Uuid,
    pub(crate) from: MemberId,
    pub(crate) to: MemberId,
    pub(crate) to_incarnation: Uuid,
    /// The last connection that the dialler has accepted from the other side in this run.
    pub(crate) last_accepted: u128,
    pub(crate) remote: Remote,
    bytes: [u8; HELLO_BYTES],
}

fn nonce() -> [u8; 32] {
    let mut out = [0; 32];
    out[..16].copy_from_slice(&random_u128().to_be_bytes());
    out[16..].copy_from_slice(&random_u128().to_be_bytes());
    out
}

impl Hello {
    pub(crate) fn new(me: &Identity, run_id: u128, to: MemberId, to_incarnation: Uuid, last_accepted: u128) -> Self {
        let mut bytes = [0; HELLO_BYTES];
        let mut at = 0;
        let mut put = |part: &[u8]| {
            bytes[at..at + part.len()].copy_from_slice(part);
            at += part.len();
        };
        put(&MAGIC);
        put(&VERSION.to_be_bytes());
        put(me.cluster.as_bytes());
        put(&me.member.to_be_bytes());
        put(me.incarnation.as_bytes());
        put(&run_id.to_be_bytes());
        put(&to.to_be_bytes());
        put(to_incarnation.as_bytes());
        put(&last_accepted.to_be_bytes());
        put(&nonce());
        Self::parse(bytes)
    }

    fn parse(bytes: [u8; HELLO_BYTES]) -> Self {
        let mut rest = &bytes[GREETING_BYTES..];
        Self {
            cluster: Uuid::from_u128(rest.get_u128()),
            from: rest.get_u64(),
            remote: {
                let incarnation = Uuid::from_u128(rest.get_u128());
                let run_id = rest.get_u128();
                // The first half of the nonce, which comes last, is the name.
                let mut nonce = &bytes[HELLO_BYTES - 32..];
                Remote { run_id, incarnation, name: nonce.get_u128() }
            },
            to: rest.get_u64(),
            to_incarnation: Uuid::from_u128(rest.get_u128()),
            last_accepted: rest.get_u128(),
            bytes,
        }
    }
}

/// Secrets that both sides must share. They are never sent.
#[derive(Clone, Copy)]
pub(crate) struct Credentials<'a> {
    pub(crate) secret: &'a str,
    /// See [`crate::stream::Binding`].
    pub(crate) binding: &'a [u8],
}

fn mac(credentials: Credentials<'_>, direction: &[u8], hello: &Hello, nonce: &[u8; 32]) -> Hmac<Sha256> {
    let key = credentials.secret.as_bytes();
    let mut mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC takes keys of any length");
    mac.update(direction);
    mac.update(&hello.bytes);
    mac.update(nonce);
    mac.update(credentials.binding);
    mac
}

const DIALLER: &[u8] = b"quorate peer: dialler";
const ACCEPTOR: &[u8] = b"quorate peer: acceptor";

/// Runs the dialler's side. Returns the other end.
pub(crate) async fn dial<S: AsyncRead + AsyncWrite + Unpin>(
    io: &mut S,
    hello: &Hello,
    credentials: Credentials<'_>,
) -> Result<Remote, HandshakeError> {
    io.write_all(&hello.bytes).await?;
    io.flush().await?;
    let version = io.read_u16().await?;
    let mut nonce = [0; 32];
    io.read_exact(&mut nonce).await?;
    if version == TLS_REQUIRED {
        return Err(HandshakeError::Protocol("it requires TLS; set 'tls-replication' on this member, too".into()));
    }
    if version != VERSION {
        return Err(HandshakeError::Protocol(format!(
            "it speaks version {version} of the peer protocol, and this member version {VERSION}"
        )));
    }
    io.write_all(&mac(credentials, DIALLER, hello, &nonce).finalize().into_bytes()).await?;
    io.flush().await?;

    let verdict = io.read_u8().await?;
    if verdict == Refusal::Secret as u8 {
        return Err(HandshakeError::Refused(Refusal::Secret, format!("the shared secrets differ; {SAME_SECRET}")));
    }
    let mut said = [0; 32];
    io.read_exact(&mut said).await?;
    let mut proof = [0; 32];
    io.read_exact(&mut proof).await?;
    let mut expected = mac(credentials, ACCEPTOR, hello, &nonce);
    expected.update(&[verdict]);
    expected.update(&said);
    if expected.verify_slice(&proof).is_err() {
        return Err(HandshakeError::Protocol(format!(
            "it could not prove that it knows the shared secret; {SAME_SECRET}"
        )));
    }
    if verdict == 0 {
        let mut said = &said[..];
        let run_id = said.get_u128();
        let incarnation = Uuid::from_u128(said.get_u128());
        return Ok(Remote { run_id, incarnation, name: hello.remote.name });
    }
    let refusal = Refusal::from_u8(verdict).ok_or_else(|| HandshakeError::Protocol(format!("verdict {verdict}")))?;
    let n = usize::from(io.read_u16().await?).min(MAX_WORDS);
    let mut reason = vec![0; n];
    io.read_exact(&mut reason).await?;
    Err(HandshakeError::Refused(refusal, String::from_utf8_lossy(&reason).into_owned()))
}

/// A dialler that has proven that it knows the secret and waits for the verdict.
pub(crate) struct Dialler {
    pub(crate) hello: Hello,
    /// The acceptor's proof, without the verdict.
    proof: Hmac<Sha256>,
}

/// Runs the acceptor's side up to the dialler's proof. With `lacks_tls`, it reports to the
/// dialler that this member requires TLS.
pub(crate) async fn authenticate<S: AsyncRead + AsyncWrite + Unpin>(
    io: &mut S,
    credentials: Credentials<'_>,
    lacks_tls: bool,
) -> Result<Dialler, HandshakeError> {
    let mut bytes = [0; HELLO_BYTES];
    let (greeting, rest) = bytes.split_at_mut(GREETING_BYTES);
    io.read_exact(greeting).await?;
    if greeting[0] == TLS_HANDSHAKE {
        return Err(HandshakeError::Protocol("it uses TLS, but 'tls-replication' is not set on this member".into()));
    }
    if greeting[..4] != MAGIC {
        return Err(HandshakeError::Protocol("the other side does not speak the peer protocol".into()));
    }
    let version = u16::from_be_bytes([greeting[4], greeting[5]]);
    let nonce = nonce();
    if version == VERSION {
        io.read_exact(rest).await?;
    }
    io.write_u16(if lacks_tls { TLS_REQUIRED } else { VERSION }).await?;
    io.write_all(&nonce).await?;
    io.flush().await?;
    if lacks_tls {
        return Err(HandshakeError::Protocol("it does not use TLS, which 'tls-replication' requires".into()));
    }
    if version != VERSION {
        return Err(HandshakeError::Protocol(format!(
            "it speaks version {version} of the peer protocol, and this member version {VERSION}"
        )));
    }
    let hello = Hello::parse(bytes);
    let mut proof = [0; 32];
    io.read_exact(&mut proof).await?;
    if mac(credentials, DIALLER, &hello, &nonce).verify_slice(&proof).is_err() {
        io.write_u8(Refusal::Secret as u8).await?;
        io.flush().await?;
        return Err(HandshakeError::Refused(
            Refusal::Secret,
            format!("the caller that claims to be member {} has another shared secret; {SAME_SECRET}", hello.from),
        ));
    }
    let proof = mac(credentials, ACCEPTOR, &hello, &nonce);
    Ok(Dialler { hello, proof })
}

impl Dialler {
    /// Sends the verdict to the dialler.
    pub(crate) async fn answer<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        io: &mut S,
        run_id: u128,
        incarnation: Uuid,
        refused: Option<(Refusal, &str)>,
    ) -> io::Result<()> {
        let verdict = refused.map_or(0, |(refusal, _)| refusal as u8);
        let mut said = [0; 32];
        said[..16].copy_from_slice(&run_id.to_be_bytes());
        said[16..].copy_from_slice(incarnation.as_bytes());
        let mut proof = self.proof.clone();
        proof.update(&[verdict]);
        proof.update(&said);
        io.write_u8(verdict).await?;
        io.write_all(&said).await?;
        io.write_all(&proof.finalize().into_bytes()).await?;
        if let Some((_, reason)) = refused {
            let reason = &reason[..reason.floor_char_boundary(MAX_WORDS)];
            io.write_u16(reason.len() as u16).await?;
            io.write_all(reason.as_bytes()).await?;
        }
        io.flush().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const THERE: Uuid = Uuid::from_u128(90);

    fn hello() -> Hello {
        let me = Identity { cluster: Uuid::from_u128(1), member: 5, incarnation: Uuid::from_u128(50) };
        Hello::new(&me, 7, 9, THERE, 8)
    }

    fn credentials(secret: &str) -> Credentials<'_> {
        Credentials { secret, binding: &[] }
    }

    async fn meet(
        dialler: Credentials<'static>,
        acceptor: Credentials<'static>,
        refused: Option<(Refusal, &'static str)>,
    ) -> (Result<Remote, HandshakeError>, Result<Hello, HandshakeError>) {
        let (mut a, mut b) = tokio::io::duplex(1024);
        let dialling = async move {
            let result = dial(&mut a, &hello(), dialler).await;
            drop(a);
            result
        };
        let accepting = async move {
            let heard = authenticate(&mut b, acceptor, false).await?;
            heard.answer(&mut b, 70, THERE, refused).await?;
            Ok(heard.hello)
        };
        tokio::join!(dialling, accepting)
    }

    #[tokio::test]
    async fn peers_with_the_same_secret_meet() {
        for secret in ["", "hunter2"] {
            let (dialled, accepted) = meet(credentials(secret), credentials(secret), None).await;
            let (there, here) = (dialled.unwrap(), accepted.unwrap());
            assert_eq!((there.run_id, there.incarnation), (70, THERE));
            assert_eq!((here.remote.run_id, here.remote.incarnation), (7, Uuid::from_u128(50)));
            assert_eq!(there.name, here.remote.name, "both call the connection the same");
            assert_eq!((here.from, here.to, here.cluster), (5, 9, Uuid::from_u128(1)));
            assert_eq!((here.to_incarnation, here.last_accepted), (THERE, 8));
        }
    }

    #[test]
    fn a_run_id_names_the_revision() {
        let remote = |run_id| Remote { run_id, incarnation: THERE, name: 0 };
        let run_id = new_run_id();
        assert_ne!(run_id, new_run_id());
        assert_eq!(remote(run_id).revision(), REVISION);
        assert_eq!(remote(run_id + 1).revision(), REVISION + 1, "a later build");
        assert_eq!(remote(run_id ^ (1 << 8)).revision(), 0, "a random id of an earlier build");
    }

    #[tokio::test]
    async fn a_wrong_secret_is_refused_first() {
        let (dialled, accepted) = meet(credentials("a"), credentials("b"), None).await;
        assert!(matches!(dialled, Err(HandshakeError::Refused(Refusal::Secret, _))));
        assert!(matches!(accepted, Err(HandshakeError::Refused(Refusal::Secret, _))));
    }

    #[tokio::test]
    async fn a_proof_is_of_no_use_in_another_tls_session() {
        let session = |binding| Credentials { secret: "s", binding };
        let (dialled, accepted) = meet(session(b"one"), session(b"two"), None).await;
        assert!(dialled.is_err() && accepted.is_err());
        assert!(meet(session(b"one"), session(b"one"), None).await.0.is_ok());
    }

    #[tokio::test]
    async fn a_dialler_without_tls_learns_that_it_is_required() {
        let (mut a, mut b) = tokio::io::duplex(1024);
        let hello = hello();
        let (dialled, accepted) =
            tokio::join!(dial(&mut a, &hello, credentials("s")), authenticate(&mut b, credentials("s"), true));
        assert!(dialled.unwrap_err().to_string().contains("requires TLS"));
        assert!(accepted.err().unwrap().to_string().contains("does not use TLS"));
    }

    #[tokio::test]
    async fn a_refusal_includes_its_reason() {
        let (dialled, _) = meet(credentials("s"), credentials("s"), Some((Refusal::Removed, "you were removed"))).await;
        let Err(HandshakeError::Refused(Refusal::Removed, reason)) = dialled else { panic!("{dialled:?}") };
        assert_eq!(reason, "you were removed");
    }

    #[tokio::test]
    async fn garbage_is_an_error() {
        let (mut a, mut b) = tokio::io::duplex(1024);
        a.write_all(&[b'G'; 300]).await.unwrap();
        assert!(matches!(authenticate(&mut b, credentials(""), false).await, Err(HandshakeError::Protocol(_))));
    }

    #[tokio::test]
    async fn a_peer_of_another_version_learns_ours() {
        let (mut a, mut b) = tokio::io::duplex(1024);
        a.write_all(b"QRMP\x00\x02").await.unwrap();
        assert!(matches!(authenticate(&mut b, credentials(""), false).await, Err(HandshakeError::Protocol(_))));
        assert_eq!(a.read_u16().await.unwrap(), VERSION);
    }
}
