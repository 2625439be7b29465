//! Detects a source that does not accept replicas, as hosted services often do, and words the error for operators.

use tokio::time::timeout;

use crate::address::Credentials;
use crate::connection::{GREETING_TIMEOUT, Node, Reply, greet};
use crate::error::{Error, Result};

/// The error of a link contains this text if its source does not let it replicate. See
/// [`LinkView::is_refused`](crate::links::LinkView::is_refused).
pub(crate) const REFUSES: &str = "refuses to be replicated";

/// Returns the error text for a node that has rejected a command of a replica.
pub(crate) fn refusal(address: &str, command: &str, error: &str) -> String {
    match error.split(' ').next() {
        Some("ERR" | "NOPERM") => format!(
            "{address} {REFUSES}: it answers {command} with: {error}; grant the link's user +psync +replconf, or use \
             'quorate follow start --scan'"
        ),
        _ => format!("{address} answers {command} with: {error}"),
    }
}

/// Fails if a node does not accept a replica. Since Redis 7.0, this costs the node no snapshot.
pub(crate) async fn check_replication(address: &str, credentials: &Credentials) -> Result<()> {
    let Node { mut connection, info } = greet(address, credentials).await?;

    // Redis checks the offset after the permissions and its own state. Quorate would ignore an invalid one.
    let next = if info.is_quorate() { (info.offset() + 1).to_string() } else { "probe".into() };
    // Each command comes with the error that does not mean a refusal.
    let commands = [
        (["REPLCONF", "capa", "eof"], "Unrecognized REPLCONF option"),
        (["PSYNC", info.history(), &next], "not an integer"),
    ];

    for (words, harmless) in commands {
        // A server may delay its answer until it begins a snapshot.
        match timeout(GREETING_TIMEOUT, connection.ask(&words)).await {
            Ok(Ok(Reply::Error(error))) if !error.contains(harmless) => {
                return Err(Error::Fatal(refusal(address, words[0], &error)));
            }
            Ok(Err(error)) => return Err(Error::Temporary(format!("{address} does not answer {}: {error}", words[0]))),
            _ => {}
        }
    }
    Ok(())
}
